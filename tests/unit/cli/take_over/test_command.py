"""The flags and the preconditions of `stack deploy --take-over`. None of these cases reaches a Docker."""

import pytest

from flota.cli.failures import CommandFailed
from flota.cli.take_over import docker


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--yes", "--yes goes with --take-over"),
        ("--take-over --detach", "cannot be combined with --detach"),
        ("--take-over --dry-run --format json", "cannot be combined with --format"),
    ],
)
def test_flags_that_contradict_each_other_are_refused(swarm, flota, flags, message):
    result = flota("stack", "deploy", *flags.split(), "shop")
    assert message in result.err


@pytest.mark.parametrize(("host", "message"), [("ssh://old", "needs this machine's Docker"), ("", "does not answer")])
async def test_a_docker_that_is_remote_or_absent_is_one_clear_line(monkeypatch, tmp_path, host, message):
    monkeypatch.setattr(docker, "_DEFAULT_SOCKET", str(tmp_path / "none.sock"))
    monkeypatch.setenv("DOCKER_HOST", host)
    with pytest.raises(CommandFailed, match=message):
        async with docker.connect_docker():
            pass
