"""Constants and rules of the front door that managers, nodes and clients share."""

import re

from flota.v1.routes_pb2 import HttpRoute

# The label of secrets that are for the front door, and what they may be for. Each node with a front door gets
# certificates, and challenges: what an ACME server finds at a path ("PATH ANSWER"). Managers keep the account's key,
# that of the authority for internal domains, and what the command for DNS needs. Nodes also get lists of users
# (secrets) and pages (configs), to which routes refer by their names.
PURPOSE = "flota.front-door"
CERTIFICATE, CHALLENGE, ACCOUNT, AUTHORITY, DNS = "certificate", "challenge", "account", "authority", "dns"
# The label of all secrets that the managers have made for certificates.
ISSUER = f"{PURPOSE}.issuer"
# The key of an external account at the ACME server, KEY_ID:HMAC_KEY. Only managers read it.
EAB = "eab"
# The URL of a notifier. Only managers read it.
NOTIFIER = "notifier"
USERS, PAGE = "users", "page"
# Configs with the middlewares and TLS options that Traefik's labels call NAME@file. Only managers read them.
MIDDLEWARES = "middlewares"
SHOWN = frozenset({CERTIFICATE, CHALLENGE, USERS, PAGE})
USUAL_PORT = 80
# Where the front door listens.
PORTS = (80, 443)
# In the place of a service's name, for these ports.
THE_DOOR = "the front door"
# Bytes. HAProxy keeps a page, and a message's headers, in one buffer, of which each connection has its own.
LARGEST_PAGE, MAX_HEADER_BYTES = 60 << 10, 16 << 10
# How many entries of X-Forwarded-For an allow list can look at, and how many matches of an expression are replaced.
MAX_FORWARDED, MAX_MATCHES = 8, 10
# The protocols of routes that are chosen by the TLS server name.
BY_SERVER_NAME = (HttpRoute.PROTOCOL_TCP, HttpRoute.PROTOCOL_PASSTHROUGH)
# Releases before level 4 ignore routers and `auth`, and would serve such a route to everybody. So it has this in
# `allowed`, a network without clients, which later releases skip.
LATCH = "0.0.0.0/32"
# The place of a route with `auth_only`.
AUTH_ONLY = "@auth"
# A password's hash: bcrypt, SHA-256, SHA-512, MD5, yescrypt (as crypt(3) makes them), and Apache's own two. Costs are
# limited: HAProxy checks a password on the thread that serves other requests, and aborts if that takes seconds.
_USER = re.compile(
    r"[A-Za-z0-9._@+-]{1,64}:(?:\$2[aby]\$(?:0[4-9]|1[0-4])\$[A-Za-z0-9./]{53}"
    r"|\$[56]\$(?:rounds=[1-9][0-9]{3,5}\$)?[A-Za-z0-9./]{0,16}\$[A-Za-z0-9./]{20,86}"
    r"|\$y\$j[7-9A-C][5T]\$[A-Za-z0-9./]{0,86}\$[A-Za-z0-9./]{43}"
    r"|\$(?:apr)?1\$[A-Za-z0-9./]{0,8}\$[A-Za-z0-9./]{22}|\{SHA\}[A-Za-z0-9+/]{27}=)"
)


def place_of(route: HttpRoute) -> str:
    """What people call a route, HOST[/PATH]. `*` is what no other route takes."""
    if route.auth_only:
        return AUTH_ONLY
    return (route.host or ("" if route.path else "*")) + route.path


def title_of(route: HttpRoute) -> str:
    """A route in messages: several routers may have the same place."""
    return f"{place_of(route)} (router {route.router.name})" if route.HasField("router") else place_of(route)


def allowed_of(route: HttpRoute) -> list[str]:
    """The networks of a route's permitted clients; none = everybody."""
    is_latched = route.HasField("router") or route.auth or route.auth_only
    return [network for network in route.allowed if not (is_latched and network == LATCH)]


def report_interval(sleep_after: float) -> float:
    """Seconds between nodes' reports on requests for a service that sleeps after so many seconds without one."""
    return min(max(sleep_after / 10, 0.2), 10.0)


def is_user(text: str) -> bool:
    """Whether it is a line of an htpasswd file, NAME:HASH, with a hash that can be checked."""
    return bool(_USER.fullmatch(text))


def users_of(data: bytes) -> list[str]:
    """The lines of an htpasswd file that say something."""
    lines = (line.strip() for line in data.decode(errors="replace").splitlines())
    return [line for line in lines if line and not line.startswith("#")]


# In the place of a service's id and name, for the route of the dashboard. No service can be called so.
DASHBOARD = "(dashboard)"
# The protocol (ALPN) that a manager's dashboard agrees on with a front door while it has the current state.
IS_CURRENT = "flota-current"
