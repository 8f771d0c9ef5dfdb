"""The user's registry credentials: read for --with-registry-auth, pull and push, written by login and logout.

They are looked up as by Docker's client: first the variable DOCKER_AUTH_CONFIG, then a credential helper, then
~/.docker/config.json (or $DOCKER_CONFIG).
"""

import base64
import json
import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

from flota.base.processes import blocking_programs
from flota.client.errors import ClientError
from flota.client.files import read_file
from flota.specs.docker_api.go_json import CLIENT_CONFIG, read_json
from flota.specs.images.registry_logins import encoded, key_of, login_of_entry, login_of_helper, registry_host
from flota.specs.syntax.text_files import NOT_TEXT, decoded

_VARIABLE = "DOCKER_AUTH_CONFIG"


def registry_of(image: str) -> str:
    """The registry an image comes from: the part before the first slash, if it looks like a host."""
    first, slash, _ = image.partition("/")
    return key_of(first if slash and ("." in first or ":" in first or first == "localhost") else "")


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
    return encoded(found, registry)


@cache
def _warn_once(warn: Callable[[str], None], text: str) -> None:
    warn(text)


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
    known = _keys_of(registry, auths)
    for key in known:
        del auths[key]
    helper = _helper(config, registry)
    failures = []
    servers = _spellings(registry, known) if helper and known else []
    for server in servers:
        try:
            _run_helper(helper, "erase", server)
        except ClientError as error:
            failures.append(error)
    # A helper also fails for a spelling that it does not have.
    if servers and len(failures) == len(servers):
        raise failures[0]
    if known:
        _write(config)
    return bool(known)


@cache
def _from_variable(registry: str, text: str, warn: Callable[[str], None] | None) -> dict[str, str]:
    """Return the credentials in `text`, the value of DOCKER_AUTH_CONFIG, which CI systems set. Ignores invalid JSON."""
    try:
        return _stored(read_json(text, CLIENT_CONFIG).get("auths", {}), registry) if text.strip() else {}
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
        config = read_json(decoded(read_file(_file())) or "{}", CLIENT_CONFIG)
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
    helpers = config.get("credHelpers", {})
    return str(next((helpers[key] for key in _keys_of(registry, helpers)), "") or config.get("credsStore", ""))


def _run_helper(helper: str, word: str, stdin: str) -> None:
    program = f"docker-credential-{helper}"
    try:
        done = blocking_programs.run([program, word], input=stdin, timeout=30)
    except OSError as error:
        raise ClientError(f"credential helper {program}: {error}") from None
    if done.code:
        raise ClientError(f"credential helper {program}: {done.output.strip() or f'exit code {done.code}'}")


def _stored(auths: dict[str, Any], registry: str) -> dict[str, str]:
    return next(filter(None, (login_of_entry(auths[key]) for key in _keys_of(registry, auths))), {})


def _auths(config: dict[str, Any]) -> dict[str, Any]:
    auths = config.get("auths") or {}
    if not isinstance(auths, dict):
        raise ClientError(f"cannot read {_file()}: auths is not a JSON object")
    return auths


def _keys_of(registry: str, keys: Iterable[str]) -> list[str]:
    """Return the keys that name the registry, the exact one first. Older logins and other tools store a URL."""
    return sorted((key for key in keys if key and registry_host(key) == registry_host(registry)), key=registry.__ne__)


def _spellings(registry: str, keys: Iterable[str]) -> list[str]:
    """Return the names under which a helper may have the registry's login: it compares them as text."""
    return list(dict.fromkeys([registry, *_keys_of(registry, keys)]))


def _from_helper(config: dict[str, Any], registry: str) -> dict[str, str]:
    """Ask the credential helper that the configuration names."""
    helper = _helper(config, registry)
    servers = _spellings(registry, [*_auths(config), *config.get("credHelpers", {})]) if helper else []
    return next(filter(None, (_ask_helper(helper, server) for server in servers)), {})


def _ask_helper(helper: str, server: str) -> dict[str, str]:
    program = f"docker-credential-{helper}"
    try:
        done = blocking_programs.run([program, "get"], input=server, timeout=30)
        return {} if done.code else login_of_helper(done.output)
    except OSError as error:
        raise ClientError(f"credential helper {program}: {error}") from None
    except ValueError:
        raise ClientError(f"credential helper {program}: its answer is not JSON") from None
