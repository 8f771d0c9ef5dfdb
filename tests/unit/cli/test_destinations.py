import os

import pytest

from flota.cli.arguments.destinations import atomic_file
from flota.cli.commands.backup import replacing
from flota.terminal.failures import CommandFailed


@pytest.mark.parametrize("writer", [replacing, atomic_file])
def test_an_output_file_does_not_replace_a_special_file(tmp_path, writer):
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    with pytest.raises(CommandFailed, match="name a regular file"), writer(pipe):
        pass
    assert pipe.is_fifo()
