"""Constants and rules of the reverse proxy that managers, nodes and clients share."""

import re

from flota.specs.messages.command_lines import shell_words
from flota.v1.routes_pb2 import HttpRoute

# The label that marks a secret or config as belonging to the reverse proxy, followed by its values. Each node with a
# reverse proxy gets certificates and ACME challenges ("PATH ANSWER"). Only managers read the ACME account key, the key
# of the CA for internal domains, and the credentials for DNS records. Nodes also get the user lists (secrets) and
# pages (configs) that routes refer to by name.
PURPOSE = "flota.front-door"
CERTIFICATE, CHALLENGE, ACCOUNT, AUTHORITY, DNS = "certificate", "challenge", "account", "authority", "dns"
# The label of all certificate secrets that the managers created.
ISSUER = f"{PURPOSE}.issuer"
# The label of a challenge's secret that names the host.
CHALLENGED_HOST = f"{PURPOSE}.host"
# The key of an external account at the ACME server, KEY_ID:HMAC_KEY. Only managers read it.
EAB = "eab"
# The URL of a notifier. Only managers read it.
NOTIFIER = "notifier"
USERS, PAGE = "users", "page"
# Configs with the middlewares and TLS options that Traefik's labels call NAME@file. Only managers read them.
MIDDLEWARES = "middlewares"
SHOWN = frozenset({CERTIFICATE, CHALLENGE, USERS, PAGE})
USUAL_PORT = 80
# The ports on which the reverse proxy listens.
PORTS = (80, 443)
# Shown instead of a service name as the owner of PORTS.
THE_DOOR = "the front door"
# Size limits in bytes. HAProxy keeps a page, or a message's headers, in a single per-connection buffer.
LARGEST_PAGE, MAX_HEADER_BYTES = 60 << 10, 16 << 10
# How many X-Forwarded-For entries an allow list can examine, and how many matches of an expression are replaced.
MAX_FORWARDED, MAX_MATCHES = 8, 10
# The protocols of routes that are chosen by the TLS server name.
BY_SERVER_NAME = (HttpRoute.PROTOCOL_TCP, HttpRoute.PROTOCOL_PASSTHROUGH)
# Stored routes with a router or `auth` have this network, which contains no client, in `allowed`. Readers skip it.
# New routes get it too, because a changed spec would make an unchanged file update its services.
LATCH = "0.0.0.0/32"
# The display name of a route with `auth_only`.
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
    """Return a route's display name, HOST[/PATH]. The catch-all route is `*`."""
    if route.auth_only:
        return AUTH_ONLY
    return (route.host or ("" if route.path else "*")) + route.path


def title_of(route: HttpRoute) -> str:
    """Return a route's name for messages. It includes the router, because several routers may share a host and path."""
    return f"{place_of(route)} (router {route.router.name})" if route.HasField("router") else place_of(route)


def retry_advice(host: str) -> str:
    """Return what a user does after a failed attempt to get the host's certificate."""
    return f"once the cause is removed: flota route retry {shell_words(host)}"


def allowed_of(route: HttpRoute) -> list[str]:
    """Return the networks of a route's permitted clients. An empty list permits everybody."""
    is_latched = route.HasField("router") or route.auth or route.auth_only
    return [network for network in route.allowed if not (is_latched and network == LATCH)]


def report_interval(sleep_after: float) -> float:
    """Return the interval of nodes' request reports for a service with this idle timeout. Both are in seconds."""
    return min(max(sleep_after / 10, 0.2), 10.0)


def is_user(text: str) -> bool:
    """Whether the text is an htpasswd line, NAME:HASH, with a supported hash."""
    return bool(_USER.fullmatch(text))


def users_of(data: bytes) -> list[str]:
    """Return the lines of an htpasswd file, without blank lines and comments."""
    lines = (line.strip() for line in data.decode(errors="replace").splitlines())
    return [line for line in lines if line and not line.startswith("#")]


# The pseudo service id and name of the dashboard's route. It is not a valid service name.
DASHBOARD = "(dashboard)"
# The ALPN protocol that a manager's dashboard negotiates with a reverse proxy while the manager's state is up to date.
IS_CURRENT = "flota-current"
