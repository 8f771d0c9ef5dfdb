"""The external command that publishes DNS-01 challenge records."""

import asyncio
from pathlib import Path

import pytest

from flota.manager.certificates import dns_command
from flota.manager.certificates.dns_command import run, variables


def program(folder: Path, text: str) -> str:
    path = folder / "dns-01"
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o700)
    return str(path)


def test_the_command_gets_the_action_the_record_and_its_variables(tmp_path: Path) -> None:
    command = program(tmp_path, f'echo "$1 $2 $3 $TOKEN" >> {tmp_path}/said')
    given = variables(b"# of the provider\nTOKEN = a=b\nnothing\n")
    for action in ("present", "cleanup"):
        assert asyncio.run(run(command, action, "_acme-challenge.example.com.", "xyz", given)) == ""
    said = (tmp_path / "said").read_text().splitlines()
    assert said == [f"{action} _acme-challenge.example.com. xyz a=b" for action in ("present", "cleanup")]


def test_the_secret_may_be_written_for_a_shell_or_on_windows() -> None:
    secret = b"\xef\xbb\xbfexport A=\"a b\"\r\n  # B=1\r\nexport\tC = '$c' # why\r\nexport D\r\n"
    assert variables(secret) == {"A": "a b", "C": "$c"}


def test_the_secret_keeps_all_but_one_pair_of_quotes_around_a_value() -> None:
    assert variables(b'exported=a"\nB=\'"b"\'\nC=a #b\nD=') == {"exported": 'a"', "B": '"b"', "C": "a #b", "D": ""}


def test_a_missing_failing_or_hanging_command_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def tried(command: str) -> str:
        return asyncio.run(run(command, "present", "a.", "b", {}))

    assert "does not run on this manager: No such file" in tried(str(tmp_path / "nothing"))
    assert tried(program(tmp_path, "echo trying; echo the token is wrong >&2; exit 3")).endswith(
        "present ended with 3: the token is wrong"
    )
    monkeypatch.setattr(dns_command, "LIMIT", 0.2)
    assert "has not ended within" in tried(program(tmp_path, "exec sleep 100"))
