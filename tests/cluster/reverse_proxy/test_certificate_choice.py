"""A real HAProxy serves the certificate that flota has chosen among several."""

import socket
import ssl
import subprocess
import time
from datetime import UTC, datetime
from pathlib import Path

import pytest

from flota.manager.certificates.certificate_info import read
from flota.reverse_proxy.certificates import crt_list, last_change, usable
from tests.certificates import certificate_for
from tests.needs import HAPROXIES, TOOLS, require


def shown(path: Path, host: str) -> str:
    """Return the PEM of the certificate that HAProxy serves for `host`."""
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    with socket.socket(socket.AF_UNIX) as plain:
        plain.settimeout(30)
        plain.connect(str(path))
        with context.wrap_socket(plain, server_hostname=host) as secure:
            return ssl.DER_cert_to_PEM_cert(secure.getpeercert(binary_form=True))


@pytest.mark.parametrize("program", HAPROXIES)
def test_clients_get_a_valid_certificate_whenever_one_exists(program: str, tmp_path: Path) -> None:
    require(program)
    past, future = (-9, -1), (1, 90)
    now = datetime.now(UTC)
    # The oldest secret is first.
    given = {
        "older": certificate_for("f.org", "g.org", now=now),
        "newer": certificate_for("f.org", "g.org", now=now),
        "newest": certificate_for("g.org", now=now),
        "longer": certificate_for("i.org", days=(-1, 8), now=now),
        "shorter": certificate_for("i.org", now=now),
        "ecdsa": certificate_for("j.org", now=now),
        "its-rsa-twin": certificate_for("j.org", rsa_bits=2048, now=now),
        "expired": certificate_for("shop.a.org", "alone.org", days=past),
        "wildcard": certificate_for("*.a.org", rsa_bits=2048),
        "early": certificate_for("blog.a.org", days=future),
        "expired-wildcard": certificate_for("*.b.org", days=past),
        "rsa": certificate_for("Shop.b.org", rsa_bits=2048),
        "old": certificate_for("c.org", days=(-9, 1)),
        "glued": certificate_for("c.org").replace(b"-----\n-----", b"----------"),
        "windows": b"\xef\xbb\xbf" + certificate_for("d.org", "not a [name]").replace(b"\n", b"\r\n"),
        "many": certificate_for(*(f"h{number}.e.org" for number in range(3000))),
    }
    assert all(map(read, given.values())), "managers accept them"
    files = usable(given)
    for name, pem in files.items():
        (tmp_path / name).write_bytes(pem)
    lines = crt_list(files, last_change(given, time.time()))
    (tmp_path / "list").write_text("".join(f"{tmp_path}/{line}\n" for line in lines))
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(tmp_path / "s"))
        listener.listen()
        # HAProxy refuses a descriptor above its own limit, and this process may have hundreds open.
        bind = f"bind fd@0 ssl crt-list {tmp_path}/list strict-sni"
        (tmp_path / "cfg").write_text(f"global\n maxconn 50\nfrontend f\n mode http\n timeout client 30s\n {bind}\n")
        haproxy = subprocess.Popen([TOOLS[program], "-db", "-f", tmp_path / "cfg"], stdin=listener)
    expected = {
        "shop.a.org": "wildcard", "blog.a.org": "wildcard", "alone.org": "expired", "shop.b.org": "rsa",
        "x.b.org": "expired-wildcard", "c.org": "glued", "d.org": "windows", "h2999.e.org": "many",
        "f.org": "newer", "g.org": "newest", "i.org": "longer", "j.org": "ecdsa",
    }  # fmt: skip
    try:
        got = {host: shown(tmp_path / "s", host).encode() for host in expected}
    finally:
        haproxy.kill()
        haproxy.wait()
    assert {host: next(name for name in files if pem in files[name]) for host, pem in got.items()} == expected
    assert "early blog.a.org" in crt_list(files, last_change(given, time.time() + 2 * 86400)), "its time has come"
