"""Process descriptors and files in memory work as their manual pages say."""

import os
import select
import signal
import subprocess

import pytest

from flota.base import linux_calls
from flota.base.files.descriptors import Closing


def test_a_process_is_signalled_and_awaited_through_its_descriptor():
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child, Closing(linux_calls.pidfd_open(child.pid)) as pidfd:
        assert not os.get_inheritable(pidfd)
        assert select.select([pidfd], [], [], 0)[0] == []
        linux_calls.pidfd_send_signal(pidfd, signal.SIGTERM)
        assert select.select([pidfd], [], [], 10)[0] == [pidfd]
        assert child.wait() == -signal.SIGTERM
        with pytest.raises(ProcessLookupError):
            linux_calls.pidfd_send_signal(pidfd, signal.SIGTERM)
        with pytest.raises(ProcessLookupError):
            linux_calls.pidfd_open(child.pid)


def test_only_a_sealable_file_takes_seals():
    with Closing(linux_calls.memfd_create("plain")) as plain, pytest.raises(PermissionError):
        linux_calls.add_seals(plain, linux_calls.SEAL_GROW)


@pytest.mark.parametrize(
    ("seal", "refused"),
    [
        (0, None),
        (linux_calls.SEAL_WRITE, "write"),
        (linux_calls.SEAL_GROW, "grow"),
        (linux_calls.SEAL_SHRINK, "shrink"),
        (linux_calls.SEAL_SEAL, "seal"),
    ],
)
def test_each_seal_forbids_one_kind_of_change(seal, refused):
    with Closing(linux_calls.memfd_create("rows", sealable=True)) as file:
        assert not os.get_inheritable(file)
        os.write(file, b"rows")
        linux_calls.add_seals(file, seal)
        changes = {
            "write": lambda: os.pwrite(file, b"c", 0),
            "grow": lambda: os.ftruncate(file, 8),
            "shrink": lambda: os.ftruncate(file, 2),
            "seal": lambda: linux_calls.add_seals(file, linux_calls.SEAL_GROW),
        }
        for name, change in changes.items():
            if name == refused:
                with pytest.raises(PermissionError):
                    change()
            else:
                change()
