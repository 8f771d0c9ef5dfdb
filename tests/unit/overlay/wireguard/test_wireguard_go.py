"""The socket buffers and packet steering of wireguard-go."""

import os
import socket
import subprocess

import pytest

from flota.overlay.wireguard.wireguard_go import BUFFER, cpu_mask, enlarge_buffers, steer
from tests.unit.overlay.testbed import descriptors, in_testbed


@pytest.mark.parametrize(
    ("processors", "written"),
    [(2, "00000003"), (32, "ffffffff"), (33, "00000001,ffffffff"), (96, "ffffffff,ffffffff,ffffffff")],
)
def test_a_cpu_mask_is_written_in_32_bit_words(processors: int, written: str) -> None:
    assert cpu_mask(processors) == written


@in_testbed
async def test_only_the_udp_sockets_of_a_process_get_large_buffers(testbed):
    sockets = [
        testbed.outside.socket(*kind)
        for kind in ((socket.AF_INET, socket.SOCK_DGRAM), (socket.AF_INET,), (socket.AF_UNIX, socket.SOCK_DGRAM))
    ]
    before = descriptors("anon_inode:[pidfd]", "pidfd:")
    inherited = [opened.fileno() for opened in sockets]
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, pass_fds=inherited) as process:  # noqa: ASYNC220
        enlarge_buffers(process.pid)
    for option in (socket.SO_RCVBUF, socket.SO_SNDBUF):
        assert [opened.getsockopt(socket.SOL_SOCKET, option) == 2 * BUFFER for opened in sockets] == [
            True,
            False,
            False,
        ]
    assert descriptors("anon_inode:[pidfd]", "pidfd:") <= before


@in_testbed
async def test_a_devices_packets_are_steered_if_there_are_several_cpus(testbed):
    def mask():
        script = "mount -t sysfs sysfs /run && cat /run/class/net/lan0/queues/rx-0/rps_cpus"
        return int(subprocess.check_output(["unshare", "--mount", "sh", "-c", script]).replace(b",", b""), 16)

    with testbed.outside.entered():
        steer("lan0")
        assert bool(mask()) == (os.cpu_count() > 1)
