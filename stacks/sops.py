"""Decrypts files that SOPS has encrypted for age, in memory. Formats: YAML, JSON, dotenv, and any other file as binary.

The `sops` program is not used, because it would also call any key service that a file names, with this machine's
identity.
"""

import base64
import hashlib
import hmac
import json
import re
from typing import Any

import pyrage
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from ruamel.yaml.error import YAMLError

from flota.specs.syntax.yaml_depth import TOO_DEEP, TOO_LARGE
from flota.stacks import sops_formats
from flota.stacks.sops_formats import NULL, Literal, Mapping, Value

_VALUE = re.compile(r"ENC\[AES256_GCM,data:([^,]*),iv:([^,]+),tag:([^,]+),type:(\w+)\]")
_MAC = re.compile(rb"""(\bsops_mac=|\bmac"? *[:=] *"?)ENC\[AES256_GCM,""")
_AGE_KEY = re.compile(r"sops_age__list_\d+__map_enc")


def decrypted(data: bytes, path: str, identities: bytes) -> bytes:
    """Decrypt `data`, or return it as is if it is not encrypted. The format follows from `path`. Raises ValueError."""
    if not _MAC.search(data):
        return data
    if not identities:
        raise ValueError("it is encrypted with SOPS, and there is no key: --age-secret")
    try:
        return _in_format(data.decode(), path.rpartition(".")[2].lower(), identities)
    except (
        KeyError,
        TypeError,
        AttributeError,
        RecursionError,
        UnicodeError,
        YAMLError,
        json.JSONDecodeError,
    ) as error:
        if (problem := getattr(error, "problem", None)) in (TOO_DEEP, TOO_LARGE):
            raise ValueError(problem) from None
        raise ValueError(
            "it is not a valid SOPS file of the format that its extension implies (YAML, JSON, dotenv, binary)"
        ) from None


def _in_format(text: str, ending: str, identities: bytes) -> bytes:
    documents = sops_formats.read(text, ending)
    about, *_ = [_take_metadata(document, ending) for document in documents]
    cipher = _Cipher(_data_key(about, identities), about.get("mac_only_encrypted") in ("true", "True"))
    plain = [cipher.walk(document, "") for document in documents]
    mac = cipher.open(about["mac"], about["lastmodified"])
    if not hmac.compare_digest(mac, cipher.mac.hexdigest().upper().encode()):
        raise ValueError("it was changed after SOPS had encrypted it")
    return sops_formats.write(plain, ending)


def _take_metadata(document: Value, ending: str) -> dict[str, Any]:
    """Remove the entries that SOPS has added to the document, and return them."""
    if not isinstance(document, Mapping):
        raise TypeError
    entries = dict(document.pairs)
    if ending != "env":
        document.pairs = [(key, value) for key, value in document.pairs if key != "sops"]
        return dict(_as_python(entries["sops"]))
    document.pairs = [(key, value) for key, value in document.pairs if not key.startswith("sops_")]
    about = {key.removeprefix("sops_"): value for key, value in entries.items() if key.startswith("sops_")}
    return {**about, "age": [{"enc": value} for key, value in entries.items() if _AGE_KEY.fullmatch(key)]}


def _as_python(value: Value) -> Any:
    if isinstance(value, Mapping):
        return {key: _as_python(one) for key, one in value.pairs}
    if isinstance(value, list):
        return [_as_python(one) for one in value]
    return value.text if isinstance(value, Literal) else value


def _data_key(about: dict[str, Any], identities: bytes) -> bytes:
    lines = (line.strip() for line in identities.decode().splitlines())
    try:
        keys = [pyrage.x25519.Identity.from_str(line) for line in lines if line.startswith("AGE-SECRET-KEY-")]
    except pyrage.IdentityError:
        raise ValueError("the age secret has a key that is damaged") from None
    for recipient in about.get("age") or ():
        armored = "".join(line for line in recipient["enc"].split("\n") if not line.startswith("-----"))
        try:
            return bytes(pyrage.decrypt(base64.b64decode(armored), keys))
        except pyrage.DecryptError:
            continue
    raise ValueError("it is not encrypted for a key of the age secret")


class _Cipher:
    """Decrypts SOPS values. Each is encrypted separately and bound to its path; the MAC covers all values in order."""

    def __init__(self, key: bytes, only_encrypted: bool) -> None:
        self._aes, self._only_encrypted = AESGCM(key), only_encrypted
        self.mac = hashlib.sha512(hashlib.sha256(b"sops").digest() if only_encrypted else b"")

    def walk(self, node: Value, path: str) -> Value:
        """Decrypt `node`, and add its values to the MAC. Comments are dropped: the MAC does not cover them."""
        if isinstance(node, Mapping):
            return Mapping([(key, self.walk(value, f"{path}{key}:")) for key, value in node.pairs])
        if isinstance(node, list):
            return [self.walk(item, path) for item in node if _type_of(item) != "comment"]
        if isinstance(node, Literal) or not (kind := _type_of(node)):
            if node != NULL and not self._only_encrypted:
                self.mac.update((node.text if isinstance(node, Literal) else node).encode())
            return node
        plain = self.open(node, path)
        self.mac.update(plain)
        text = plain.decode(errors="surrogateescape")
        return Literal(kind, text) if kind in ("bool", "int", "float", "time") else text

    def open(self, value: str, bound_to: str) -> bytes:
        found = _VALUE.fullmatch(value)
        if found is None:
            raise TypeError
        data, nonce, tag = map(base64.b64decode, found.groups()[:3])
        try:
            return self._aes.decrypt(nonce, data + tag, bound_to.encode())
        except InvalidTag:
            raise ValueError("it was changed after SOPS had encrypted it") from None


def _type_of(node: Value) -> str:
    """The type that an encrypted value declares; empty if `node` is not encrypted."""
    found = _VALUE.fullmatch(node) if isinstance(node, str) else None
    return found[4] if found else ""
