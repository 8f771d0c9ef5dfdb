"""Pebble, Let's Encrypt's ACME server for tests."""

import json
import os
import socket
import ssl
import subprocess
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from ipaddress import ip_address
from pathlib import Path

from cryptography import x509

from tests.certificates import certificate_for
from tests.cluster.waiting import wait_until
from tests.needs import TOOLS, require


@dataclass(frozen=True)
class Pebble:
    """A running Pebble. `root` is the CA of its own HTTPS endpoint, not of the certificates that it issues."""

    directory: str
    root: str
    management: str
    log: Path

    def signing_root(self) -> bytes:
        """Return the root of the certificates that Pebble issues."""
        https = urllib.request.HTTPSHandler(context=ssl.create_default_context(cadata=self.root))
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), https)
        with opener.open(f"{self.management}/roots/0") as got:
            return got.read()

    def requests(self, words: str) -> int:
        """Count the occurrences of `words` in Pebble's log."""
        return self.log.read_text().count(words)


@contextmanager
def pebble(
    folder: Path,
    life: int,
    address: str = "127.0.0.1",
    hosts: str = "",
    refused_nonces: int = 5,
    resolver: str = "",
    **options: object,
) -> Iterator[Pebble]:
    """Run a Pebble that issues certificates valid for `life` seconds.

    It resolves hosts for validation with `hosts`, the text of an /etc/hosts, or with `resolver`, ADDRESS:PORT.
    Without these, every validation succeeds. `refused_nonces` is in percent.
    """
    require("pebble")
    folder.mkdir()
    pem = certificate_for("pebble", addresses=[x509.IPAddress(ip_address(address))])
    (folder / "own.pem").write_bytes(pem)
    with socket.create_server((address, 0)) as one, socket.create_server((address, 0)) as other:
        api, management = (f"{address}:{each.getsockname()[1]}" for each in (one, other))
    config = {
        "listenAddress": api, "managementListenAddress": management, "certificate": "own.pem", "privateKey": "own.pem",
        "httpPort": 80, "certificateValidityPeriod": life, "retryAfter": {"authz": 1, "order": 1}, **options,
    }  # fmt: skip
    (folder / "config.json").write_text(json.dumps({"pebble": config}))
    command: Sequence[str | Path] = [TOOLS["pebble"], "-config", "config.json"]
    environment = {"PEBBLE_VA_NOSLEEP": "1", "PEBBLE_AUTHZREUSE": "0", "PEBBLE_WFE_NONCEREJECT": str(refused_nonces)}
    if hosts:
        (folder / "hosts").write_text(hosts)
        command = ["unshare", "--mount", "sh", "-c", 'mount --bind hosts /etc/hosts && exec "$@"', "-", *command]
    elif resolver:
        command = [*command, "-dnsserver", resolver]
    else:
        environment["PEBBLE_VA_ALWAYS_VALID"] = "1"
    with open(folder / "log", "wb") as log:
        server = subprocess.Popen(command, cwd=folder, env=os.environ | environment, stdout=log, stderr=log)
    try:
        root = pem.partition(b"-----BEGIN PRIVATE")[0].decode()
        wait_until(lambda: _listens(api) and _listens(management), "pebble listens", 60)
        yield Pebble(f"https://{api}/dir", root, f"https://{management}", folder / "log")
    finally:
        server.kill()
        server.wait()


def _listens(place: str) -> bool:
    address, _, port = place.rpartition(":")
    with socket.socket() as probe:
        return probe.connect_ex((address, int(port))) == 0
