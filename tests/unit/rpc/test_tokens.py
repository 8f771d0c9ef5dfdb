"""The text forms of join tokens and unlock keys."""

import pytest
from cryptography import x509

from flota.manager.ca.certificates import create_root
from flota.rpc.auth.tokens import JoinToken, join_authority
from flota.rpc.auth.unlock_keys import new_unlock_key, parse_unlock_key, unlock_key_text
from flota.rpc.errors import InvalidArgument

DIGEST, SECRET = "d" * 50, "s" * 25


def test_a_token_is_random_and_survives_pasting():
    root, _ = create_root()
    token = JoinToken.make(root)
    assert JoinToken.parse(f" {token}\n") == token != JoinToken.make(root)


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (f"SWMKEY-1-{DIGEST}-{SECRET}", "must look like"),
        (f"SWMTKN-1-{SECRET}", "must look like"),
        (f"SWMTKN-2-{DIGEST}-{SECRET}", "version '2'"),
        (f"SWMTKN-1-{DIGEST[1:]}-{SECRET}", "its digest has 49 characters"),
        (f"SWMTKN-1-{DIGEST}-{SECRET}s", "its secret has 26 characters"),
    ],
)
def test_a_malformed_token_is_refused_without_showing_its_secret(text, words):
    with pytest.raises(InvalidArgument, match=words) as refusal:
        JoinToken.parse(text)
    assert SECRET not in str(refusal.value)


def test_an_unlock_key_is_random_has_dockers_format_and_survives_pasting():
    key = new_unlock_key()
    assert parse_unlock_key(f" {unlock_key_text(key)}\n") == key != new_unlock_key()
    assert unlock_key_text(bytes(32)) == "SWMKEY-1-" + "A" * 43


@pytest.mark.parametrize("text", ["A" * 43, "SWMKEY-1-" + "A" * 42, "SWMKEY-1-" + "A" * 44, "SWMKEY-1-ä" + "A" * 42])
def test_a_malformed_unlock_key_is_refused_without_showing_it(text):
    with pytest.raises(InvalidArgument, match="invalid unlock key") as refusal:
        parse_unlock_key(text)
    assert "AAAA" not in str(refusal.value)


def test_every_release_derives_the_same_key_from_a_token():
    """The name of the token's CA contains the digest of its key."""
    authority = x509.load_pem_x509_certificate(join_authority(JoinToken(DIGEST, SECRET)))
    assert authority.subject.rfc4514_string() == "CN=flota-join-b7d287419eceb67fda66a644"
