"""The real reboot command is the default only for a daemon started by the host's systemd. No command runs here."""

import os
import sys

import pytest

from flota.lab import machine
from flota.node import reboot_command as module
from flota.node.paths import CannotStart
from flota.node.reboot_command import reboot_command

SERVICE = {"SYSTEMD_EXEC_PID": str(os.getpid())}


@pytest.fixture
def systemd(monkeypatch, tmp_path):
    """Make this process look like a child of systemd."""
    monkeypatch.setattr(module, "_SYSTEMD", tmp_path)
    monkeypatch.setattr(os, "getppid", lambda: 1)
    # Mutation testing runs the tests in a fork of the process that imported them.
    monkeypatch.setitem(SERVICE, "SYSTEMD_EXEC_PID", str(os.getpid()))


def test_a_systemd_service_defaults_to_systemctl_reboot(systemd):
    assert reboot_command(None, SERVICE) == ("systemctl", "reboot")
    assert reboot_command("", SERVICE) == reboot_command(None, SERVICE | {"FLOTA_REBOOT_COMMAND": ""}) == ()


def test_other_daemons_have_no_default_reboot_command(systemd, monkeypatch, tmp_path):
    assert reboot_command(None, {}) == ()
    assert reboot_command(None, {"SYSTEMD_EXEC_PID": str(os.getpid() + 1)}) == ()
    assert reboot_command(None, SERVICE | {"FLOTA_IN_LAB": "1"}) == ()
    with monkeypatch.context() as patched:
        patched.setattr(os, "getppid", lambda: 4711)
        assert reboot_command(None, SERVICE) == ()
    monkeypatch.setattr(module, "_SYSTEMD", tmp_path / "missing")
    assert reboot_command(None, SERVICE) == ()


def test_a_lab_overrides_an_inherited_reboot_command(systemd, monkeypatch):
    monkeypatch.setenv("FLOTA_REBOOT_COMMAND", "inherited")
    assert reboot_command(None, machine.environment() | SERVICE) == (sys.executable, "-P", "-m", "flota.lab.power_off")


def test_the_flag_overrides_the_variable_and_is_split_into_words():
    assert reboot_command("echo 'a b'", {"FLOTA_REBOOT_COMMAND": "other"}) == ("echo", "a b")
    with pytest.raises(CannotStart, match='invalid --reboot-command "echo \'a": no closing quotation'):
        reboot_command("echo 'a", {})
