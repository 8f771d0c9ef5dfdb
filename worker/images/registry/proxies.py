"""Selects a request's proxy from HTTP_PROXY, HTTPS_PROXY and NO_PROXY, as Docker's daemon does. Pure.

The rules are documented in Go's golang.org/x/net/http/httpproxy.
"""

import ipaddress
import os
import re
from collections.abc import Mapping
from contextlib import suppress
from urllib.parse import SplitResult

from flota.worker.images.registry.configuration import is_insecure

_PORTS = {"http": 80, "https": 443}
_WITH_PORT = re.compile(r"(?:\[(.*)\]|([^:]*))(?::(\d*))?")


def proxy_for(url: SplitResult, environment: Mapping[str, str] = os.environ) -> str:
    """Return the proxy's URL, or "" if none applies. Loopback hosts never use a proxy."""

    def variable(name: str) -> str:
        return (environment.get(name.upper()) or environment.get(name.lower(), "")).strip()

    host, proxy = url.hostname or "", variable(f"{url.scheme}_proxy")
    if not proxy or is_insecure(f"[{host}]" if ":" in host else host, ()):
        return ""
    if any(_covers(entry.strip().lower(), host, port(url)) for entry in variable("no_proxy").split(",")):
        return ""
    return proxy if "://" in proxy else f"http://{proxy}"


def port(url: SplitResult) -> int:
    """The URL's port, or the default of its scheme."""
    return url.port or _PORTS.get(url.scheme, 80)


def _covers(entry: str, host: str, number: int) -> bool:
    """Whether a NO_PROXY entry matches this server. Names are not resolved, so ranges match only IP addresses."""
    if entry == "*":
        return True
    found = _WITH_PORT.fullmatch(entry)
    # An IPv6 address or range without brackets has no port.
    name, only = (found[1] or found[2] or "", found[3]) if found else (entry, "")
    if not name or (only and only != str(number)):
        return False
    with suppress(ValueError):
        return ipaddress.ip_address(host) in ipaddress.ip_network(name, strict=False)
    if name.startswith(("*.", ".")):
        return host.endswith(name.removeprefix("*"))
    return host == name or host.endswith(f".{name}")
