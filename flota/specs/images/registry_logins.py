"""Registry logins in Docker's formats: X-Registry-Auth, an entry of config.json, and a credential helper's answer.

A login is a dict with `username` and `password`, with `identitytoken`, or with `registrytoken`. It is empty if there
are no credentials. Functions raise ValueError, whose message never quotes the input. Pure.
"""

import base64
import json
from collections.abc import Mapping
from typing import Any

from flota.specs.docker_api.go_json import HELPER_ANSWER, LOGIN, read_json

HUB, HUB_SERVER = "docker.io", "registry-1.docker.io"
_HUB_HOSTS = (HUB, HUB_SERVER, "index.docker.io", "registry.hub.docker.com")
_HUB_KEY = "https://index.docker.io/v1/"


def registry_host(address: str) -> str:
    """Return the HOST[:PORT] of a registry's name or URL. Each of Docker Hub's names, and "", gives docker.io."""
    host = address.lower().removeprefix("https://").removeprefix("http://").partition("/")[0]
    return HUB if not address or host.removesuffix(":443") in _HUB_HOSTS else host


def key_of(address: str) -> str:
    """Return the key under which Docker's client stores a registry's login."""
    return _HUB_KEY if registry_host(address) == HUB else address


def login_of_entry(entry: Any) -> dict[str, str]:
    """Return the login in an object that was read with the shape LOGIN."""
    if not isinstance(entry, dict):
        raise ValueError("a login is no JSON object")
    for key in LOGIN:
        if not isinstance(entry.get(key, ""), str):
            raise ValueError(f"{key} is no text")
    for key in ("registrytoken", "identitytoken"):
        if entry.get(key):
            return {key: entry[key]}
    if entry.get("auth"):
        try:
            user, password = _from_base64(entry["auth"]).decode().split(":", 1)
        except ValueError:
            raise ValueError("auth is not base64 of NAME:PASSWORD") from None
        return {"username": user, "password": password.strip("\0")}
    return {"username": entry["username"], "password": entry.get("password", "")} if entry.get("username") else {}


def login_of_helper(answer: bytes | str) -> dict[str, str]:
    """Return the login that `docker-credential-NAME get` has printed."""
    found = read_json(answer, HELPER_ANSWER)
    if not isinstance(found, dict):
        raise ValueError("the answer is no JSON object")
    user, secret = found.get("Username", ""), found.get("Secret", "")
    return login_of_entry({"identitytoken": secret} if user == "<token>" else {"username": user, "password": secret})


def login_of_header(registry_auth: str) -> dict[str, str]:
    """Return the login in X-Registry-Auth."""
    entry = header_entry(registry_auth)
    # Unlike config.json, the header means its username and password if it has `auth` as well.
    return login_of_entry(entry | {"auth": ""} if entry.get("username") and entry.get("password") else entry)


def header_entry(registry_auth: str, shape: Any = LOGIN) -> dict[str, Any]:
    """Return the object in X-Registry-Auth, or in another header that has base64 of JSON."""
    try:
        entry = read_json(_from_base64(registry_auth) or "{}", shape)
    except ValueError:
        entry = None
    if not isinstance(entry, dict):
        raise ValueError("base64 of a JSON object is needed")
    return entry


def without_empty_login(registry_auth: str) -> str:
    """Return X-Registry-Auth, or "" if it has no credentials. A malformed value stays, for its user to report."""
    try:
        return registry_auth if login_of_header(registry_auth) else ""
    except ValueError:
        return registry_auth


def encoded(login: Mapping[str, Any], registry: str = "") -> str:
    """Return a login as X-Registry-Auth; "" for an empty one."""
    entry = {**login, "serveraddress": registry} if registry else login
    return base64.urlsafe_b64encode(json.dumps(entry).encode()).decode() if login else ""


def _from_base64(text: str) -> bytes:
    # Clients use both alphabets, with and without padding. Go skips line breaks.
    plain = "".join(text.split()).rstrip("=").replace("-", "+").replace("_", "/")
    return base64.b64decode(plain, padded=False, validate=True)
