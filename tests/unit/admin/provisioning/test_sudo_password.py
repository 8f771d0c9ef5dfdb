"""A context whose user needs a password for sudo. ssh, sudo and the remote flota are scripts."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from flota.admin.provisioning.ssh import connected
from flota.client.connection import ssh
from flota.client.connection.addresses import GREETING
from flota.client.errors import Unavailable

PROGRAMS = {
    "ssh": 'while [ "$1" != -- ]; do shift; done; exec sh -c "$3"',
    "id": "echo 1000",
    # Like sudo-rs, it discards whatever has arrived with the password.
    "sudo": 'while [ "$1" = -k ] && line=$(head -n 1) && [ "$line" ]; do\n'
    '[ "$line" != secret ] || { shift 5; exec "$@"; }; done; echo "not so" >&2; exit 1',
    "flota": f"echo '{GREETING.decode()}swarm'; exec cat",
}


@pytest.fixture(autouse=True)
def programs(tmp_path, monkeypatch):
    for name, script in PROGRAMS.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")


async def test_a_commands_input_is_sent_after_sudo_has_read_the_password(monkeypatch):
    monkeypatch.setitem(ssh.sudo_passwords, "ann@m1", b"secret\n")
    async with connected(["ann@m1"]) as ((machine,), _):
        assert await machine.run("cat", given=b"the package") == "the package"


@pytest.mark.parametrize(("typed", "is_terminal"), [("secret", True), ("wrong", True), ("", False)])
async def test_the_password_is_requested_once_and_only_at_a_terminal(monkeypatch, typed, is_terminal):
    prompts = []
    monkeypatch.setattr(ssh, "sudo_passwords", {})
    monkeypatch.setattr("sys.stdin", SimpleNamespace(isatty=lambda: is_terminal))
    monkeypatch.setattr("getpass.getpass", lambda prompt: prompts.append(prompt) or typed)
    tunnel = ssh.Tunnel(["ann@m1"])
    try:
        with nullcontext() if typed == "secret" else pytest.raises(Unavailable, match="ann@m1: "):
            await tunnel.open()
        assert await tunnel.prepare_another() == (typed == "secret")
    finally:
        await tunnel.close()
    assert len(prompts) == is_terminal
