"""The errors of bind mounts."""

from pathlib import Path

import pytest

from flota.v1.types_pb2 import Mount
from flota.worker.runtime.configuration.mount_config import bind
from flota.worker.runtime.container import BadContainer


@pytest.mark.parametrize(
    ("name", "remedy"), [("data", "copy it.*--ship-files"), ("docker.sock", "/run/flota/docker.sock")]
)
def test_a_missing_source_names_its_remedy(tmp_path: Path, name: str, remedy: str) -> None:
    with pytest.raises(BadContainer, match=remedy):
        bind(Mount(source=str(tmp_path / name), target="/a"))
    assert not any(tmp_path.iterdir())
