"""The user's registry credentials: read for --with-registry-auth, pull and push, written by login and logout.

They are looked up as by Docker's client: first the variable DOCKER_AUTH_CONFIG, then a credential helper, then
~/.docker/config.json (or $DOCKER_CONFIG).
"""

from __future__ import annotations

import base64
import json
import os
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

from flota.base.processes import blocking_programs
from flota.client.errors import ClientError
from flota.client.files import read_file
from flota.model.text_files import NOT_TEXT, decoded

_HUB = "https://index.docker.io/v1/"
_VARIABLE = "DOCKER_AUTH_CONFIG"
_HUB_HOSTS = ("docker.io", "index.docker.io", "registry-1.docker.io")


def registry_of(image: str) -> str:
    """The registry an image comes from: the part before the first slash, if it looks like a host."""
    first, slash, _ = image.partition("/")
    return first if slash and ("." in first or ":" in first or first == "localhost") else _HUB


def credentials_for(image: str, warn: Callable[[str], None] | None = None) -> str:
    """Docker's X-Registry-Auth for the registry of `image`; empty when there are none.

    Raises ClientError if they cannot be read. With `warn` that is only a warning, because the image may be public.
    """
    registry = registry_of(image)
    try:
        found = _from_variable(registry, os.environ.get(_VARIABLE, ""), warn) or _from_config(registry)
    except ClientError as error:
        if warn is None:
            raise
        _warn_once(warn, f"continuing without a registry login: {error}")
        return ""
    return encoded(found, registry) if found else ""


@cache
def _warn_once(warn: Callable[[str], None], text: str) -> None:
    warn(text)


def encoded(credentials: dict[str, str], registry: str) -> str:
    """Encode credentials as Docker's X-Registry-Auth header."""
    return base64.urlsafe_b64encode(json.dumps(credentials | {"serveraddress": registry}).encode()).decode()


def key_of(host: str) -> str:
    """Return a registry's key in config.json."""
    return _HUB if host in (*_HUB_HOSTS, "") else host


def store(host: str, user: str, password: str) -> bool:
    """Store credentials. Return True if a credential helper stored them instead of the file. Raises ClientError."""
    registry, config = key_of(host), _read()
    helper = _helper(config, registry)
    if helper:
        _run_helper(helper, "store", json.dumps({"ServerURL": registry, "Username": user, "Secret": password}))
        entry: dict[str, str] = {}
    else:
        entry = {"auth": base64.b64encode(f"{user}:{password}".encode()).decode()}
    config["auths"] = _auths(config) | {registry: entry}
    _write(config)
    return bool(helper)


def erase(host: str) -> bool:
    """Remove credentials; returns whether there were any. Raises ClientError."""
    registry, config = key_of(host), _read()
    auths = _auths(config)
    known = [key for key in auths if _is_of(key, registry)]
    for key in known:
        del auths[key]
    helper = _helper(config, registry)
    if helper and known:
        _run_helper(helper, "erase", registry)
    if known:
        _write(config)
    return bool(known)


@cache
def _from_variable(registry: str, text: str, warn: Callable[[str], None] | None) -> dict[str, str]:
    """Return the credentials in `text`, the value of DOCKER_AUTH_CONFIG, which CI systems set. Ignores invalid JSON."""
    try:
        return _stored(json.loads(text).get("auths") or {}, registry) if text.strip() else {}
    except (ValueError, AttributeError, TypeError) as error:
        if warn is not None:
            warn(f"{_VARIABLE} is ignored: {error}")
        return {}


def _from_config(registry: str) -> dict[str, str]:
    """Return the credential helper's credentials, or else the file's, which may be older. Raises ClientError."""
    config = _read()
    try:
        stored = _stored(_auths(config), registry)
        try:
            return _from_helper(config, registry) or stored
        except ClientError:
            # The helper may be missing because the file was copied from another machine.
            if stored:
                return stored
            raise
    except (ValueError, AttributeError, TypeError) as error:
        raise ClientError(f"cannot read {_file()}: {error}") from None


def _file() -> Path:
    return Path(os.environ.get("DOCKER_CONFIG") or Path.home() / ".docker") / "config.json"


def _read() -> dict[str, Any]:
    try:
        config = json.loads(decoded(read_file(_file())) or "{}")
    except FileNotFoundError:
        return {}
    except UnicodeDecodeError:
        raise ClientError(f"cannot read {_file()}: {NOT_TEXT}") from None
    except (OSError, ValueError) as error:
        raise ClientError(f"cannot read {_file()}: {error}") from None
    if not isinstance(config, dict):
        raise ClientError(f"cannot read {_file()}: it is not a JSON object")
    return config


def _write(config: dict[str, Any]) -> None:
    """Write the file atomically, readable only by its owner."""
    path = _file()
    # The file may be a symbolic link. Write beside its target, because a rename cannot cross file systems.
    target = path.resolve()
    new = target.with_name(f"{target.name}.new-{os.getpid()}")
    try:
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        descriptor = os.open(new, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
        with os.fdopen(descriptor, "w") as file:
            json.dump(config, file, indent="\t")
        new.replace(target)
    except OSError as error:
        with suppress(OSError):
            new.unlink()
        raise ClientError(f"cannot write {path}: {error.strerror}") from None


def _helper(config: dict[str, Any], registry: str) -> str:
    return str(config.get("credHelpers", {}).get(registry) or config.get("credsStore") or "")


def _run_helper(helper: str, word: str, stdin: str) -> None:
    program = f"docker-credential-{helper}"
    try:
        done = blocking_programs.run([program, word], input=stdin, timeout=30)
    except OSError as error:
        raise ClientError(f"credential helper {program}: {error}") from None
    if done.code:
        raise ClientError(f"credential helper {program}: {done.output.strip() or f'exit code {done.code}'}")


def _stored(auths: dict[str, Any], registry: str) -> dict[str, str]:
    # Prefer the exact key. Older logins and other tools store a URL.
    for key in sorted((key for key in auths if _is_of(key, registry)), key=lambda key: key != registry):
        entry = auths[key] or {}
        if entry.get("identitytoken"):
            return {"identitytoken": entry["identitytoken"]}
        if entry.get("auth"):
            user, _, password = base64.b64decode(entry["auth"]).decode().partition(":")
            return {"username": user, "password": password.strip("\0")}
        if entry.get("username"):
            return {"username": entry["username"], "password": entry.get("password") or ""}
    return {}


def _auths(config: dict[str, Any]) -> dict[str, Any]:
    auths = config.get("auths") or {}
    if not isinstance(auths, dict):
        raise ClientError(f"cannot read {_file()}: auths is not a JSON object")
    return auths


def _is_of(key: str, registry: str) -> bool:
    """Whether a key of `auths` refers to this registry. The key is a host, or a URL of which only the host counts."""
    return key == registry or _host(key) == _host(registry)


def _host(key: str) -> str:
    host = key.removeprefix("https://").removeprefix("http://").partition("/")[0]
    return "docker.io" if host in _HUB_HOSTS else host


def _from_helper(config: dict[str, Any], registry: str) -> dict[str, str]:
    """Ask the credential helper that the configuration names (docker-credential-NAME get)."""
    helper = _helper(config, registry)
    if not helper:
        return {}
    try:
        done = blocking_programs.run([f"docker-credential-{helper}", "get"], input=registry, timeout=30)
    except OSError as error:
        raise ClientError(f"credential helper docker-credential-{helper}: {error}") from None
    if done.code:
        return {}
    try:
        answer = json.loads(done.output)
    except ValueError:
        raise ClientError(f"credential helper docker-credential-{helper}: its answer is not JSON") from None
    if answer.get("Username") == "<token>":
        return {"identitytoken": answer["Secret"]}
    return {"username": answer.get("Username", ""), "password": answer.get("Secret", "")}
