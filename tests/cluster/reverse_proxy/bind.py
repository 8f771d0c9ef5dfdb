"""BIND as the only server of all zones. It has its own root zone, so it sends no queries."""

import base64
import os
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import dns.message
import dns.query
import dns.rdatatype
import dns.tsigkeyring
import dns.update

from tests.cluster.waiting import wait_until
from tests.needs import TOOLS, require

KEY = base64.b64encode(b"the key of the tests of RFC 2136").decode()
# The key may not change the last zone.
ZONES = ("example.com", "challenges.example.net", "example.org")


@dataclass(frozen=True)
class Bind:
    address: str
    port: int

    def texts(self, name: str) -> list[str]:
        """Return the TXT records of a name."""
        answer = dns.query.tcp(dns.message.make_query(name, "TXT"), self.address, 10, self.port).answer
        return [one.to_text().strip('"') for found in answer if found.rdtype == dns.rdatatype.TXT for one in found]

    def change(self, action: str, name: str, *record: str | int) -> None:
        """Call `add` with a time to live, a type and data, or `delete` with a type and data."""
        zone = next(zone for zone in ZONES if name.endswith(zone))
        update = dns.update.UpdateMessage(zone, keyring=dns.tsigkeyring.from_text({"flota": ("hmac-sha256", KEY)}))
        getattr(update, action)(f"{name}.", *record)
        assert not dns.query.tcp(update, self.address, 10, self.port).rcode()


@contextmanager
def bind(folder: Path, address: str = "127.0.0.1", port: int = 0) -> Iterator[Bind]:
    """Run BIND with ZONES. It follows a CNAME into another zone, as a resolver does."""
    require("bind")
    folder.mkdir()
    with socket.create_server((address, port)) as free:
        port = free.getsockname()[1]
    config = f"""
        options {{
            directory "{folder}"; pid-file none; session-keyfile none; notify no; dnssec-validation no;
            listen-on port {port} {{ {address}; }}; listen-on-v6 {{ none; }};
            recursion yes; allow-recursion {{ any; }}; max-cache-size 4m;
        }};
        controls {{ }};
        key flota {{ algorithm hmac-sha256; secret "{KEY}"; }};
    """
    for zone in (".", *ZONES):
        records = "$TTL 1\n@ SOA ns.test. ops.test. 1 60 60 60 1\n@ NS ns.test.\n"
        (folder / f"{zone}zone").write_text(records + (f"ns.test. A {address}\n" if zone == "." else ""))
        allowed = "key flota" if zone in ZONES[:-1] else "none"
        config += f'zone "{zone}" {{ type primary; file "{zone}zone"; allow-update {{ {allowed}; }}; }};\n'
    (folder / "named.conf").write_text(config)
    command = [TOOLS["bind"], "-g", "-4", "-n", "1", "-c", folder / "named.conf"]
    with open(folder / "log", "wb") as log:
        server = subprocess.Popen(command, cwd=folder, env={"PATH": os.environ["PATH"]}, stdout=log, stderr=log)
    try:
        wait_until(lambda: " running\n" in (folder / "log").read_text() or server.poll() is not None, "BIND runs", 60)
        assert server.poll() is None, (folder / "log").read_text()
        yield Bind(address, port)
    finally:
        server.kill()
        server.wait()
