"""Random sets of services with Traefik's labels, and requests for them, from a seed.

Each set has unique hosts and names, so that one proxy can serve many sets at once.
"""

import base64
from dataclasses import dataclass, field
from random import Random

from tests.cluster.reverse_proxy.loopback import APR1, SHA1

_PATHS = ("/", "/admin", "/admin/", "/admin/users", "/api", "/api/v2", "/a", "/public", "/a.b", "/a b")
_ENDINGS = ("", "", "", "/", "/x", "x", ".php", "/admin", "/a/b.png")
_CLIENTS = ("127.0.0.1", "127.0.0.2", "127.0.1.1")
_NETWORKS = ("127.0.0.1", "127.0.0.0/24", "127.0.1.7/24", "10.0.0.0/8,127.0.0.2/32")
_ENTRY_POINTS = (*("", "", "", "web", "websecure", "websecure", "web,websecure") * 3, "vpn", "vpn,web", "websecure,vpn")
# TLS options by their names in the file provider. No test client has a certificate.
TLS_OPTIONS = {
    "usual": {"minVersion": "VersionTLS12"},
    "modern": {"minVersion": "VersionTLS13"},
    "devices": {"clientAuth": {"clientAuthType": "RequireAnyClientCert"}},
}


@dataclass
class LabelSet:
    # `services`: service → labels. `file`: the @file middlewares, with options in label syntax.
    services: dict[str, dict[str, str]] = field(default_factory=dict)
    file: dict[str, dict[str, str]] = field(default_factory=dict)
    # Arguments of Visitor.ask.
    requests: list[dict[str, str]] = field(default_factory=list)


def label_set(seed: int, ports: list[int], login_port: int) -> LabelSet:
    """Each service has one of the `ports`."""
    return _Maker(seed, login_port).make(ports)


class _Maker:
    def __init__(self, seed: int, login_port: int) -> None:
        self._random, self._id, self._login_port = Random(seed), f"s{seed}", login_port
        self._hosts = [f"{name}.{self._id}.test" for name in ("a", "a", "a", "www", "b")]
        self._set = LabelSet()
        self._priorities: set[int] = set()
        self._has_host_regex = False

    def make(self, ports: list[int]) -> LabelSet:
        random = self._random
        for number, port in enumerate(ports[: random.randint(1, len(ports))]):
            name = f"{self._id}-{number}"
            self._set.services[name] = {f"traefik.http.services.{name}.loadbalancer.server.port": str(port)}
        middlewares: list[str] = []
        for number in range(random.randint(1, 6)):
            middlewares.append(self._middleware(f"{self._id}-m{number}", middlewares))
        for name, labels in self._set.services.items():
            for number in range(random.randint(1, 3)):
                options = self._router(middlewares)
                labels |= {f"traefik.http.routers.{name}-r{number}.{key}": value for key, value in options.items()}
        self._set.requests = [self._request() for _ in range(20)]
        return self._set

    def _router(self, middlewares: list[str]) -> dict[str, str]:
        random = self._random
        rule = self._host()
        if random.random() < 0.2:
            rule = f"({rule} || {self._host()})"
        if random.random() < 0.65:
            rule += f" && {self._condition(0)}"
        options = {"rule": rule}
        # Traefik's choice between equal priorities is arbitrary, so keep priorities unique.
        priority = len(rule)
        while priority in self._priorities or random.random() < 0.2:
            priority = random.choice((-5, 1, 30, 60, 1000)) + random.randint(0, 4) or 7
            options["priority"] = str(priority)
        self._priorities.add(priority)
        if entry_points := random.choice(_ENTRY_POINTS):
            options[random.choice(("entrypoints", "entryPoints"))] = entry_points
        if random.random() < 0.25:
            options["tls"] = random.choice(("true", "true", "false"))
        elif random.random() < 0.12:
            options["tls.options"] = f"{random.choice(list(TLS_OPTIONS))}@file"
        chosen = random.sample(middlewares, min(len(middlewares), random.choice((0, 1, 1, 2, 3))))
        if random.random() < 0.02:
            chosen.append("missing@file")
        return options | ({"middlewares": ",".join(chosen)} if chosen else {})

    def _host(self) -> str:
        if self._random.random() < 0.85:
            return f"Host(`{self._random.choice([*self._hosts, f'A.{self._id}.TEST', f'*.{self._id}.test'])}`)"
        self._has_host_regex = True
        start = self._random.choice((r"^.+", r"^(a|b)", r"^[a-z]{3}", r"(?i)^A"))
        return rf"HostRegexp(`{start}\.{self._id}\.test$`)"

    def _condition(self, depth: int) -> str:
        random, path = self._random, self._random.choice(_PATHS)
        if depth < 2 and random.random() < 0.3:
            inner = f"({self._condition(depth + 1)} {random.choice(('&&', '||'))} {self._condition(depth + 1)})"
            return random.choice(("", "", "!")) + inner
        matchers = (
            *[f"PathPrefix(`{path}`)"] * 6, f"Path(`{path}`)", f'Path("{path}")', r"PathRegexp(`\.(php|png)$`)",
            "PathRegexp(`^/a[a-z]+/`)", "Method(`post`)", "Method(`GET`)", "Header(`X-Kind`, `a, b`)",
            "HeaderRegexp(`X-Kind`, `^a`)", "Query(`debug`, `a b`)", "Query(`debug`)",
            "QueryRegexp(`debug`, `^[0-9]$`)", f"ClientIP(`{random.choice(_NETWORKS[:3])}`)",
            f"Host(`{self._hosts[0]}`)",
        )  # fmt: skip
        return ("!" if random.random() < 0.15 else "") + random.choice(matchers)

    def _middleware(self, name: str, others: list[str]) -> str:
        """Define a middleware on a random service or in the file, and return its qualified name."""
        random, path = self._random, self._random.choice(_PATHS[1:-1])
        login = f"http://localhost:{self._login_port}/verify"
        kinds = [
            {"basicauth.users": f"ann:{APR1}"},
            {"basicauth.users": f"bob:{SHA1},ann:{SHA1}", "basicauth.headerField": "Remote-User"},
            {"basicAuth.users": f"bob:{APR1}", "basicAuth.removeHeader": "true"},
            {"ipallowlist.sourcerange": random.choice(_NETWORKS)},
            {"ipallowlist.sourcerange": random.choice(_NETWORKS)},
            {"forwardauth.address": login, "forwardauth.authResponseHeaders": "Remote-User"},
            {"forwardauth.address": f"{login}?quiet", "forwardauth.authResponseHeadersRegex": "^Remote-"},
            {"redirectscheme.scheme": "https", "redirectscheme.permanent": random.choice(("true", "false"))},
            {"redirectregex.regex": r"^(https?)://www\.(.+)", "redirectregex.replacement": "${1}://${2}"},
            {"redirectregex.regex": f"{path}$", "redirectregex.replacement": f"{path}/"},
            {"stripprefix.prefixes": f"{path},/public"},
            {"stripprefixregex.regex": "/a[a-z]+/"},
            {"addprefix.prefix": path},
            {"replacepath.path": path},
            {"replacepathregex.regex": "^/(?P<first>[a-z]+)/(.*)", "replacepathregex.replacement": "/x$2-${first}"},
            {"replacepathregex.regex": r"(m|p)(i|u)|v2\b", "replacepathregex.replacement": "$2$1"},
            {"redirectregex.regex": "/(admin|api)", "redirectregex.replacement": "/new-$1"},
            {"headers.customrequestheaders.Remote-User": random.choice(("", '50% it\'s "me" #1'))},
            {"compress": "true"},
        ]
        if others:
            kinds += [{"chain.middlewares": ",".join(random.sample(others, min(len(others), 2)))}] * 2
        options = random.choice(kinds)
        if random.random() < 0.25:
            self._set.file[name] = options
            return f"{name}@file"
        labels = random.choice(list(self._set.services.values()))
        labels |= {f"traefik.http.middlewares.{name}.{key}": value for key, value in options.items()}
        return f"{name}@docker"

    def _request(self) -> dict[str, str]:
        random = self._random
        host = random.choice([*self._hosts, f"x.y.{self._id}.test"])
        # Traefik's HostRegexp, unlike its Host, treats a trailing dot as a different host.
        host = random.choice((*[host] * 6, host.upper(), f"{host}:8000", host if self._has_host_regex else f"{host}."))
        path = random.choice(_PATHS).replace(" ", "%20") + random.choice(_ENDINGS)
        spellings = (
            f"/{path}", f"/public/..{path}", f"/.{path}", path.replace("a", "%61", 1), f"/x/%2e%2E{path}", f"{path}/.",
            f"{path}/y/..", f"/..{path}",
        )  # fmt: skip
        path = random.choice(spellings) if random.random() < 0.3 else path
        query = random.choice(("", "", "", "?debug", "?debug=1", "?x=%7e&debug=a+b", "?debug=x&d%65bug=2"))
        request = {
            "url": f"{random.choice(('http', 'https', 'https'))}://{host}{path}{query}",
            "method": random.choice(("GET", "GET", "POST")),
            "source": random.choice(_CLIENTS),
            "tls": random.choice(("1.2", "1.3", "1.3")),
        }
        login = random.choice(("ann:secret", "ann:secret", "bob:secret", "ann:wrong"))
        headers = {
            "authorization": f"Basic {base64.b64encode(login.encode()).decode()}",
            "cookie": "session=good",
            "x_kind": random.choice(("a, b", "a", "b")),
            "remote_user": "forged",
            "x_forwarded_for": "127.0.0.2",
            "x_forwarded_proto": "https",
        }
        return request | {name: value for name, value in headers.items() if random.random() < 0.5}
