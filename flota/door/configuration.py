"""The front door's desired state → HAProxy's configuration. Pure.

One frontend looks a request's host and path up in a map (`/api` leads to /api and /api/…, never to /apiary), and
hands it to the route's own backend. What changes often, the tasks behind a route, is changed in the running process
(admin.py); everything else makes another text, for which another process takes over the sockets (proxy.py).

The configuration's language: HAProxy's configuration.txt, version 2.6 (Debian 12's).
"""

import hashlib
import json
import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from pathlib import Path

from flota.door import access_log
from flota.door.model import USUAL_PORT, State, Target
from flota.rpc.auth.x509_facts import dns_names
from flota.v1.front_door import place_of
from flota.v1.routes_pb2 import HttpRoute

# Prefix of hashes that only apr1.lua can check.
APR1 = "$apr1$"
_LUA = Path(__file__).with_name("apr1.lua")
_WAIT = Path(__file__).with_name("waiting.lua")
_HEAD = """\
# Written by flota; changes are lost.
global
    stats socket {admin}"${{FLOTA_PROCESS}}" mode 600 level admin expose-fd listeners
    {owner}
    hard-stop-after 1h
    ssl-default-bind-options ssl-min-ver TLSv1.2
    tune.ssl.default-dh-param 2048
{lua}

defaults
    mode http
    timeout connect 2s
    timeout http-request 15s
    timeout http-keep-alive 60s
    timeout client 5m
    timeout server 5m
    timeout tunnel 1h
    timeout queue 10s
    retries 3
    retry-on conn-failure empty-response
    option redispatch 1
    option idle-close-on-response

backend admitted
    stick-table type string len 64 size 100k expire 10m store gpt0

frontend door
{binds}
    tcp-request session set-var-fmt(sess.client) "%[src]"
{lookup}    http-request set-header X-Forwarded-For %[var(sess.client)]
    http-request set-header X-Real-IP %[var(sess.client)]
    http-request set-header X-Forwarded-Host %[req.fhdr(host)]
    http-request set-header X-Forwarded-Port %[dst_port]
    http-request set-header X-Forwarded-Proto %[ssl_fc,iif(https,http)]
    use_backend %[var(txn.route)]
    default_backend nobody

backend nobody
    http-request return status 404 content-type text/plain string "no service answers here\\n"
"""


@dataclass(frozen=True)
class Configuration:
    """What a process is started with: its configuration, the files beside it, and each backend's servers.

    `servers`: backend → server → address and options.
    """

    head: str
    backends: Mapping[str, str]
    files: Mapping[str, bytes]
    servers: Mapping[str, Mapping[str, str]]

    def needs_another(self, other: "Configuration") -> bool:
        """Whether `other` needs another process: more than servers has changed."""
        return (self.head, self.backends, self.files) != (other.head, other.backends, other.files)

    @property
    def digest(self) -> str:
        """Of everything for which another process is needed."""
        parts = [self.head, *map(str, sorted(self.backends.items())), *map(str, sorted(self.files.items()))]
        return hashlib.sha256("\0".join(parts).encode()).hexdigest()

    def text(self) -> str:
        """The configuration file."""
        parts = [self.head]
        for name, text in self.backends.items():
            parts += [text, *(f"    server {server} {words}\n" for server, words in self.servers[name].items())]
        return "".join(parts)


def configuration(state: State, directory: Path, owner: str, versions: Collection[int] = (4,)) -> Configuration:
    """With files in `directory`. `owner`: HAProxy's lines for user and group; `versions`: IP versions to listen on."""
    names = [name for pem in state.certificates.values() for name in _names(pem)]
    certificates = {f"{id}.pem": pem for id, pem in state.certificates.items() if _names(pem)}
    tls = f"ssl crt-list {directory}/certificates alpn h2,http/1.1 strict-sni"
    addresses = [("0.0.0.0", ""), *([("::", " v6only")] if 6 in versions else [])]
    binds = [f"    bind {at}:{port}{only}" for at, only in addresses for port in ("80", f"443 {tls}")]
    targets = {backend_name(target.route): target for target in state.targets}
    if any(target.route.access_log for target in state.targets):
        binds += ["    log stdout len 4096 format raw local0 info", f"    log-format {access_log.LINE}"]
        # Unless its route says otherwise.
        binds += ["    option dontlognull", "    http-request set-log-level silent"]
    users = {name: _users(target.route) for name, target in targets.items()}
    own = {name: one for name, one in users.items() if any(hash.startswith(APR1) for hash in one.values())}
    scripts = {"apr1.lua": bool(own), "waiting.lua": any(target.sleep_after for target in state.targets)}
    head = _HEAD.format(
        admin=directory / "admin",
        owner=owner,
        binds="\n".join(binds),
        lookup="".join(f"    http-request {rule}\n" for rule in _lookup(state, directory)),
        lua="\n".join(f"    lua-load {directory}/{name}" for name, is_used in scripts.items() if is_used),
    )
    backends = {
        name: _backend(name, one, _is_covered(one.route.host, names), directory) for name, one in targets.items()
    }
    places = "".join(f"{_key(target.route)} {name}\n" for name, target in targets.items())
    lists = "".join(f"{directory}/{name}\n" for name in sorted(certificates))
    answers = "".join(f"{path} {answer}\n" for path, answer in sorted(state.challenges.items()))
    files = {
        "apr1.lua": f"local USERS = {_lua_table(own)}\n{_LUA.read_text()}".encode() if own else b"",
        "waiting.lua": _WAIT.read_bytes() if scripts["waiting.lua"] else b"",
        "routes": places.encode(),
        **{_page(target.page): target.page for target in state.targets if target.page},
        "challenges": answers.encode(),
        "certificates": lists.encode(),
        **certificates,
    }
    return Configuration(head, backends, files, {name: servers_of(target) for name, target in targets.items()})


def _lookup(state: State, directory: Path) -> list[str]:
    """Rules that find a request's route: each costs every request a little, so only those that may find something.

    The first one is enough where the client writes the host as usual: in small letters, and without the usual port.
    """
    hosts, routes = {target.route.host for target in state.targets}, f"map_beg({directory}/routes)"
    rules = [f"set-var(txn.route) base,concat(/),{routes}"]
    host = "req.fhdr(host),host_only,lower"
    for is_there, place in (
        (True, f"%[{host}]"),
        (any(host.startswith("*") for host in hosts), f"%[{host},regsub(^[^.]*,*)]"),
        ("" in hosts, "*"),
    ):
        if is_there:
            rules.append(f'set-var-fmt(txn.place) "{place}%[path]/" if !{{ var(txn.route) -m found }}')
            rules.append(f"set-var(txn.route) var(txn.place),{routes} if !{{ var(txn.route) -m found }}")
    if state.challenges:
        answer = f"path,map({directory}/challenges)"
        # The next request must not use this connection: a replaced process would answer it.
        reply = f'return status 200 content-type text/plain hdr Connection close lf-string "%[{answer}]" '
        reply += f"if {{ {answer} -m found }}"
        rules.insert(0, reply)
    return rules


def backend_name(route: HttpRoute) -> str:
    """Host and path with the characters that HAProxy allows, and their digest: `shop.example.com_api-1f3a9c`."""
    place = place_of(route)
    return f"{re.sub('[^A-Za-z0-9.-]+', '_', place)[:60]}-{hashlib.sha256(place.encode()).hexdigest()[:6]}"


def servers_of(target: Target) -> dict[str, str]:
    """A server per task, named by its id."""
    words = " proto h2" if target.route.protocol == HttpRoute.PROTOCOL_H2C else ""
    port = target.route.port or USUAL_PORT
    return {task_id: f"{address}:{port}{words}" for task_id, address in target.tasks.items()}


def _key(route: HttpRoute) -> str:
    return f"{route.host or '*'}{route.path}/"


def _page(html: bytes) -> str:
    """The name of an error page's file."""
    return f"{hashlib.sha256(html).hexdigest()[:16]}.html"


def _backend(name: str, target: Target, covered: bool, directory: Path) -> str:
    route = target.route
    lines = ["balance leastconn"]
    if route.HasField("timeout"):
        lines.append(f"timeout server {route.timeout.ToMilliseconds()}ms")
    if route.access_log:
        lines += ["http-request set-log-level info", f"http-request set-var(txn.host) {access_log.HOST}"]
    page = f'content-type "text/html; charset=utf-8" file {directory}/{_page(target.page)}' if target.page else ""
    if page:
        lines += [f"http-error status {status} {page}" for status in (502, 503, 504)]
    if covered and not route.plain:
        lines.append("http-request redirect scheme https code 308 unless { ssl_fc }")
    if route.maintenance:
        said = page or 'content-type text/plain string "down for maintenance\\n"'
        lines.append(f"http-request return status 503 {said} hdr Retry-After 300")
    if route.allowed:
        lines.append(f"http-request deny deny_status 403 unless {{ src {' '.join(route.allowed)} }}")
    if route.max_requests:
        lines.append("stick-table type ipv6 size 100k expire 10s store http_req_rate(1s)")
        lines.append("http-request track-sc0 src")
        lines.append(f"http-request deny deny_status 429 if {{ sc_http_req_rate(0) gt {route.max_requests} }}")
    if route.max_body_bytes:
        too_large = f"{{ req.hdr_val(content-length) gt {route.max_body_bytes} }}"
        lines.append(f"http-request deny deny_status 413 if {too_large}")
        lines.append("http-request deny deny_status 413 if { req.fhdr(transfer-encoding) -m found }")
    if route.users:
        lines += _authentication(name, _users(route))
    if target.sleep_after:
        lines.append(f"http-request lua.wait {name} if {{ nbsrv({name}) lt 1 }}")
        # Requests that wait in a replaced process are redirected, and so reach the new one.
        lines.append("http-request redirect code 307 location %[pathq] if { var(txn.replaced) -m found }")
    if route.strip_path:
        lines.append(f"http-request set-header X-Forwarded-Prefix {_quoted(route.path)}")
        lines.append(f"http-request replace-path {_quoted(f'^{re.escape(route.path)}/*(.*)$')} /\\1")
    lines += _headers("http-request", route.request_headers) + _headers("http-response", route.response_headers)
    # Requests that may have had an effect are not repeated; failed connections are retried with another server.
    lines.append("http-request disable-l7-retry unless { method GET HEAD OPTIONS }")
    if route.sticky_cookie:
        lines.append(f"cookie {route.sticky_cookie} insert indirect nocache httponly dynamic")
        lines.append(f"dynamic-cookie-key {name}")
    users = "".join(
        f"    user {user} password {_quoted(hash)}\n"
        for user, hash in _users(route).items()
        if not hash.startswith(APR1)
    )
    userlist = f"\nuserlist {name}\n{users}" if route.users else ""
    return f"{userlist}\nbackend {name}\n" + "".join(f"    {line}\n" for line in lines)


def _authentication(name: str, users: Mapping[str, str]) -> list[str]:
    """Allow only these users. Good hashes are slow on purpose, so successful logins are cached for some minutes."""
    admitted = ["{ sc_get_gpt0(1) eq 1 }"]
    if any(hash.startswith(APR1) for hash in users.values()):
        admitted.append(f"{{ lua.apr1({name}) eq 1 }}")
    if any(not hash.startswith(APR1) for hash in users.values()):
        admitted.append(f"{{ http_auth({name}) }}")
    return [
        f'http-request set-var-fmt(txn.said) "{name} %[req.fhdr(authorization)]"',
        "http-request track-sc1 var(txn.said),digest(sha256),hex table admitted",
        f"http-request auth realm flota unless {' || '.join(admitted)}",
        "http-request sc-set-gpt0(1) 1",
    ]


def _users(route: HttpRoute) -> dict[str, str]:
    """User → password hash."""
    return {user: hash for user, _, hash in (one.partition(":") for one in route.users)}


def _lua_table(lists: Mapping[str, Mapping[str, str]]) -> str:
    """A Lua table. Strings are written as in JSON, which is the same for names and hashes."""
    inner = {
        name: ", ".join(f"[{json.dumps(user)}] = {json.dumps(hash)}" for user, hash in users.items())
        for name, users in lists.items()
    }
    return f"{{{', '.join(f'[{json.dumps(name)}] = {{{users}}}' for name, users in inner.items())}}}"


def _headers(rules: str, headers: Mapping[str, str]) -> list[str]:
    return [
        f"{rules} set-header {name} {_quoted(value.replace('%', '%%'))}" if value else f"{rules} del-header {name}"
        for name, value in sorted(headers.items())
    ]


def _quoted(text: str) -> str:
    """Quoted for HAProxy's configuration."""
    return "'" + text.replace("'", "'\\''") + "'"


def _names(pem: bytes) -> list[str]:
    """Names a certificate is for; none if it cannot be read."""
    try:
        return dns_names(pem)
    except ValueError:
        return []


def _is_covered(host: str, names: Collection[str]) -> bool:
    """Whether there is a certificate for `host`."""
    return bool(host) and (host in names or f"*.{host.partition('.')[2]}" in names)
