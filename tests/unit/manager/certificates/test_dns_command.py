"""The external command that publishes DNS-01 challenge records."""

import asyncio
from pathlib import Path

import pytest

from flota.manager.certificates import dns_command
from flota.manager.certificates.dns_command import run
from flota.manager.certificates.dns_credentials import masked, variables
from flota.rpc.errors import InvalidArgument
from flota.stacks.compose.dotenv import read_variables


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
    assert variables(b'exported=a"\nB=\'"b"\'\nD=') == {"exported": 'a"', "B": '"b"', "D": ""}


@pytest.mark.parametrize(
    "line", ["A=b # c", "A=b #c", "A=b#c", "A=#c", "A= # c", "A='b # c' # d", 'A="b"#c', "A=b\t#c"]
)
def test_a_comment_is_what_it_is_in_a_dotenv_file(line: str) -> None:
    assert variables(line.encode()) == read_variables(line, ".env", {})


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-be", "utf-32", "latin-1"])
def test_another_encoding_is_refused_unless_only_a_comment_has_it(encoding: str) -> None:
    with pytest.raises(InvalidArgument, match="not text in UTF-8"):
        variables("A=é\r\n".encode(encoding))
    assert variables("# é\nA=b # é\n".encode("latin-1")) == {"A": "b"}


def test_errors_have_no_credentials(tmp_path: Path) -> None:
    given = {"KEY": "hmac-sha256:flota:a+b/c=d", "TTL": "60"}
    assert masked("60: ?key=a%2Bb%2Fc%3Dd", given) == "60: ?key=(hidden)"
    command = program(tmp_path, "echo wrong: $KEY; exit 1")
    assert asyncio.run(run(command, "present", "a.", "b", given)).endswith("wrong: (hidden)")


def test_a_missing_failing_or_hanging_command_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def tried(command: str) -> str:
        return asyncio.run(run(command, "present", "a.", "b", {}))

    assert "does not run on this manager: No such file" in tried(str(tmp_path / "nothing"))
    assert tried(program(tmp_path, "echo trying; echo the token is wrong >&2; exit 3")).endswith(
        "present ended with 3: the token is wrong"
    )
    monkeypatch.setattr(dns_command, "LIMIT", 0.2)
    assert "has not ended within" in tried(program(tmp_path, "exec sleep 100"))
