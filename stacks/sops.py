"""Decrypts files that SOPS has encrypted for age, in memory. Formats: YAML, JSON, dotenv, and any other file as binary.

The program `sops` would also call the key services that a file names, with this machine's identity; so it is not used.
"""

import base64
import hashlib
import hmac
import io
import json
import re
from decimal import Decimal
from typing import Any

import pyrage
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from ruamel.yaml import YAML
from ruamel.yaml.error import YAMLError
from ruamel.yaml.events import AliasEvent

_VALUE = re.compile(r"ENC\[AES256_GCM,data:([^,]*),iv:([^,]+),tag:([^,]+),type:(\w+)\]")
_MAC = re.compile(rb"""(\bsops_mac=|\bmac"? *[:=] *"?)ENC\[AES256_GCM,""")
_AGE_KEY = re.compile(r"sops_age__list_\d+__map_enc")
_COMMENT = object()


def decrypted(data: bytes, path: str, identities: bytes) -> bytes:
    """`data` itself unless it is encrypted; the ending of `path` says in which format. Raises ValueError."""
    if not _MAC.search(data):
        return data
    if not identities:
        raise ValueError("it is encrypted with SOPS, and there is no key: --age-secret")
    try:
        return _in_format(data.decode(), path.rpartition(".")[2].lower(), identities)
    except (KeyError, TypeError, AttributeError, RecursionError, UnicodeError, YAMLError, json.JSONDecodeError):
        raise ValueError("it is not as SOPS writes a YAML, JSON, dotenv or binary file with this ending") from None


def _in_format(text: str, ending: str, identities: bytes) -> bytes:
    if ending == "env":
        plain = _decrypt([_from_dotenv(text)], identities)[0]
        return "".join(f"{key}={value}".replace("\n", r"\n") + "\n" for key, value in plain.items()).encode()
    if ending in ("yaml", "yml"):
        yaml, written = YAML(typ="safe", pure=True), io.BytesIO()
        # SOPS writes none, and a few nested ones can stand for more values than memory holds.
        if any(isinstance(event, AliasEvent) for event in yaml.parse(text)):
            raise TypeError
        documents = _decrypt(list(YAML(typ="safe", pure=True).load_all(text)), identities)
        writer = YAML(typ="safe", pure=True)
        # For readers of YAML 1.1, to which an unquoted `no` or `22:22` is no text.
        writer.default_flow_style, writer.version, writer.width = False, (1, 1), 1 << 20
        writer.representer.sort_base_mapping_type_on_output = False
        writer.dump_all(documents, written)
        return written.getvalue().replace(b"%YAML 1.1\n---\n", b"", 1).replace(b"...\n%YAML 1.1\n", b"")
    plain = _decrypt([json.loads(text)], identities)[0]
    if ending == "json":
        return json.dumps(plain, indent="\t", ensure_ascii=False).encode() + b"\n"
    content: str = plain["data"]
    return content.encode(errors="surrogateescape")


def _from_dotenv(text: str) -> dict[str, Any]:
    lines = (line.partition("=") for line in text.splitlines() if line and not line.startswith("#"))
    values = {key: value.replace(r"\n", "\n") for key, _, value in lines}
    about: dict[str, Any] = {key.removeprefix("sops_"): value for key, value in values.items()}
    about["age"] = [{"enc": value} for key, value in values.items() if _AGE_KEY.fullmatch(key)]
    about["mac_only_encrypted"] = values.get("sops_mac_only_encrypted") == "true"
    return {key: value for key, value in values.items() if not key.startswith("sops_")} | {"sops": about}


def _decrypt(documents: list[Any], identities: bytes) -> list[Any]:
    about, *_ = [document.pop("sops") for document in documents]
    cipher = _Cipher(_data_key(about, identities), bool(about.get("mac_only_encrypted")))
    plain = [cipher.walk(document, "") for document in documents]
    if not hmac.compare_digest(
        cipher.open(about["mac"], about["lastmodified"]), cipher.mac.hexdigest().upper().encode()
    ):
        raise ValueError("it was changed after SOPS had encrypted it")
    return plain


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
    """Each value is encrypted by itself, bound to its path; the MAC is a digest of all values in their order."""

    def __init__(self, key: bytes, only_encrypted: bool) -> None:
        self._aes, self._only_encrypted = AESGCM(key), only_encrypted
        self.mac = hashlib.sha512(hashlib.sha256(b"sops").digest() if only_encrypted else b"")

    def walk(self, node: Any, path: str) -> Any:
        if isinstance(node, dict):
            return {key: self.walk(value, f"{path}{key}:") for key, value in node.items()}
        if isinstance(node, list):
            return [item for item in (self.walk(each, path) for each in node) if item is not _COMMENT]
        found = _VALUE.fullmatch(node) if isinstance(node, str) else None
        if found is None:
            if node is not None and not self._only_encrypted:
                self.mac.update(_as_hashed(node).encode())
            return node
        if found[4] == "comment":
            return _COMMENT
        plain = self.open(node, path)
        self.mac.update(plain)
        text = plain.decode(errors="surrogateescape")
        return text.lower() == "true" if found[4] == "bool" else {"int": int, "float": float}.get(found[4], str)(text)

    def open(self, value: str, bound_to: str) -> bytes:
        found = _VALUE.fullmatch(value)
        if found is None:
            raise TypeError
        data, nonce, tag = map(base64.b64decode, found.groups()[:3])
        try:
            return self._aes.decrypt(nonce, data + tag, bound_to.encode())
        except InvalidTag:
            raise ValueError("it was changed after SOPS had encrypted it") from None


def _as_hashed(value: object) -> str:
    return f"{Decimal(repr(value)).normalize():f}" if isinstance(value, float) else str(value)
