"""The internal CA: clients that trust its root accept its certificates only for the internal domains."""

import subprocess
from datetime import UTC, datetime, timedelta
from pathlib import Path

from flota.manager.certificates.certificate_info import read
from flota.manager.certificates.internal_ca import Authority
from flota.specs.routing.certified_hosts import is_internal

NOW = datetime.now(UTC)


def verified(authority: Authority, pem: bytes, host: str, folder: Path) -> str:
    (folder / "root.pem").write_bytes(authority.certificate)
    (folder / "leaf.pem").write_bytes(pem)
    words = ("openssl", "verify", "-x509_strict", "-CAfile", "root.pem", "-verify_hostname", host, "leaf.pem")
    done = subprocess.run(words, cwd=folder, capture_output=True, text=True, check=False)
    return done.stdout + done.stderr


def test_the_root_is_valid_only_for_its_domains(tmp_path: Path) -> None:
    authority = Authority.make(["lan", "corp.example.com"], NOW)
    for host in ("shop.lan", "lan", "corp.example.com"):
        assert "OK" in verified(authority, authority.issue(host, NOW), host, tmp_path)
    wildcard = authority.issue("*.corp.example.com", NOW)
    assert "OK" in verified(authority, wildcard, "shop.corp.example.com", tmp_path)
    assert "permitted subtree violation" in verified(
        authority, authority.issue("bank.example.com", NOW), "bank.example.com", tmp_path
    )
    facts = read(wildcard)
    assert facts.is_internal
    assert facts.issuer == authority.name
    assert facts.covers("shop.corp.example.com")


def test_a_new_root_is_needed_for_another_domain_and_shortly_before_expiry() -> None:
    authority = Authority.make(["lan", "internal"], NOW)
    assert authority.is_for(["lan"], NOW)
    assert not authority.is_for(["lan", "corp.example.com"], NOW)
    assert not authority.is_for(["lan"], NOW + timedelta(days=20 * 365 - 100))
    assert Authority.make(["lan"], NOW + timedelta(seconds=1)).name != authority.name


def test_a_host_is_internal_if_it_is_in_an_internal_domain() -> None:
    assert is_internal("a.b.lan", ["lan"])
    assert is_internal("*.lan", ["lan"])
    assert is_internal("lan", ["corp", "lan"])
    assert not is_internal("plan", ["lan"])
    assert not is_internal("shop.example.com", [])
