"""Certificates in a swarm: wildcards by DNS-01, internal names from the swarm's own CA, and renewals."""

import socket
import ssl
import struct
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from tests.cluster.mesh.web import own_address
from tests.cluster.reverse_proxy.pebble import pebble
from tests.cluster.reverse_proxy.swarms import HOST, Visitor, acme, asked, create, swarm
from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until

__all__ = ["acme", "swarm"]
pytestmark = [
    pytest.mark.timeout(300),
    pytest.mark.needs("haproxy"),
]


@pytest.fixture
def record(swarm: LabSwarm, tmp_path: Path) -> Iterator[Path]:
    """A file whose content the ACME server's name server returns as the TXT record of any name."""
    path = tmp_path / "record"
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as server:
        server.bind((own_address(swarm.lab.nodes["m1"].address), 53))

        def serve() -> None:
            while not done.is_set():
                with suppress(TimeoutError):
                    asked, client = server.recvfrom(512)
                    end = asked.index(b"\0", 12) + 5
                    text = b""
                    with suppress(FileNotFoundError):
                        text = path.read_bytes().strip() if asked[end - 4 : end - 2] == b"\0\x10" else b""
                    answer = b"\xc0\x0c" + struct.pack("!HHIHB", 16, 1, 1, len(text) + 1, len(text)) + text
                    head = struct.pack("!2sHHHHH", asked[:2], 0x8580, 1, bool(text), 0, 0)
                    server.sendto(head + asked[12:end] + (answer if text else b""), client)

        server.settimeout(0.2)
        done, thread = threading.Event(), threading.Thread(target=serve)
        thread.start()
        yield path
        done.set()
        thread.join()


def test_wildcards_are_validated_by_dns_and_internal_hosts_need_no_validation(
    swarm: LabSwarm, acme: tuple[str, Path], record: Path, tmp_path: Path
) -> None:
    m1, (server, root) = swarm.lab.nodes["m1"], acme
    command = tmp_path / "dns-01"
    command.write_text(
        f'#!/bin/sh\n[ "$2 $ZONE" = "_acme-challenge.shops.example.com. mine" ] || exit 1\n'
        f'if [ "$1" = present ]; then echo "$3" > {record}; else mv {record} {record}.was; fi\n'
    )
    command.chmod(0o700)
    m1.exec(["flota", "secret", "create", "--label", "flota.front-door=dns", "provider", "-"], input="ZONE=mine\n")
    create(swarm, "shops", "--route", "*.shops.example.com", "--route", "intra.lan")
    flags = ("--acme-email", "ops@example.com", "--acme-server", server, "--acme-dns-command", str(command))
    m1.exec(
        ["flota", "swarm", "update", *flags, "--internal-domain", "lan", "--acme-server-root", "-"],
        input=root.read_text(),
    )
    visitor = Visitor(root.read_bytes())
    wait_until(lambda: asked(visitor, m1.address, host="one.shops.example.com")[0] == 200, "the wildcard is proved", 90)
    assert record.with_name("record.was").exists(), "its record is taken away"
    internal = Visitor(m1.flota("swarm", "ca", "--internal").encode())
    wait_until(lambda: asked(internal, m1.address, host="intra.lan")[0] == 200, "the own authority is trusted")
    assert asked(visitor, m1.address, host="intra.lan")[0] == 0


@pytest.mark.slow
def test_a_certificate_is_renewed_before_it_expires(swarm: LabSwarm, tmp_path: Path) -> None:
    m1, w1 = swarm.lab.nodes["m1"], swarm.lab.nodes["w1"]
    create(swarm, "shop", "--route", HOST)
    with pebble(tmp_path / "pebble", 30, own_address(m1.address), f"{w1.address} {HOST}\n") as server:
        flags = ("--acme-server", server.directory, "--acme-server-root", "-")
        m1.exec(["flota", "swarm", "update", *flags], input=server.root)
        context = ssl.create_default_context(cadata=server.signing_root().decode())

        first = ""

        def serial() -> str:
            """Return the served certificate's serial number. Fails the test if the certificate has expired."""
            try:
                with (
                    socket.create_connection((w1.address, 443), 10) as plain,
                    context.wrap_socket(plain, server_hostname=HOST) as secure,
                ):
                    return str(secure.getpeercert()["serialNumber"])
            except ssl.SSLCertVerificationError as error:
                # X509_V_ERR_DEPTH_ZERO_SELF_SIGNED_CERT: the temporary certificate during the first challenge.
                if error.verify_code == 18 and not first:
                    return ""
                pytest.fail(str(error))
            except OSError:
                return ""

        first = wait_until(serial, "there is a certificate", 90)
        wait_until(lambda: serial() not in ("", first), "it is renewed", 60)
        assert server.requests("is a replacement of")
