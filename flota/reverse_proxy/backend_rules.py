"""Translates a route's steps into the HAProxy rules of its backend, in the same order. Pure.

Values go into files (files.py). The rules contain only numbers, and names that managers have restricted to letters,
digits, `-`, `_` and `.`.
"""

import ipaddress
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from urllib.parse import urlsplit

from flota.reverse_proxy.files import Files, checker_socket, decidable, digest, limited
from flota.reverse_proxy.route_lookup import DOT_SEGMENT
from flota.specs.routing.reverse_proxy import MAX_FORWARDED, MAX_MATCHES
from flota.specs.routing.route_patterns import Pattern, literal, replacement_parts, translate
from flota.v1.routes_pb2 import RouteStep

# Whether a request uses HTTPS. The frontend sets this header from the connection or from a trusted proxy's header.
SECURE = "{ req.fhdr(x-forwarded-proto) -m str https wss }"
# Variable → a sample fetch about the client's connection. For a request that has passed through the inner frontend
# (frontends.py), only the variable is right.
CLIENT_FACTS = {"tls_version": "ssl_fc_protocol", "http_version": "req.ver"}
_HAS_TLS = "{ var(txn.tls_version) -m found }"
_IS_HTTP2 = "{ var(txn.http_version) -m str 2.0 }"
_COMPRESSED = (
    "text/html text/plain text/css text/javascript text/xml text/csv text/markdown application/javascript "
    "application/json application/ld+json application/manifest+json application/xml application/xhtml+xml "
    "application/rss+xml application/atom+xml application/wasm image/svg+xml"
)
_GET = "{ method GET }"
_ABANDON = "lua.abandon if { var(txn.is_waiting) -m found }"
# Buffer sizes in bytes. _AUTH_BYTES is reserved for headers from an authentication service, such as tokens.
# _HEADER_OVERHEAD is added for each header that a rule sets.
_AUTH_BYTES, _HEADER_OVERHEAD = 8192, 16


class Steps:
    """Writes the rules of one backend."""

    def __init__(self, service: str, limiter: str, backends: Sequence[str], files: Files) -> None:
        """Backends with the same `limiter` count a client's requests together. So do a route's `backends`."""
        self._backends = backends
        self._service, self._limiter, self._files = service, limiter, files
        self._remembers_logins = False
        self._responses: list[list[str]] = []
        # How many bytes the rules may add to a request, and to a response.
        self.added = [0, 0]

    def lines(self, steps: Iterable[RouteStep]) -> list[str]:
        """Return the rules for the steps. Response rules are applied in reverse order."""
        lines = [line for index, step in enumerate(steps) for line in self._step(index, step)]
        return lines + [f"http-response {rule}" for rules in reversed(self._responses) for rule in rules]

    def _step(self, index: int, step: RouteStep) -> Iterator[str]:
        if step.HasField("compress"):
            yield from ("compression algo gzip", f"compression type {_COMPRESSED}")
        elif step.HasField("rate") and not step.rate.burst:
            yield "stick-table type ipv6 size 100k expire 10s store http_req_rate(1s)"
            yield f"http-request track-sc0 src table {self._backends[0]}"
            yield f"http-request deny deny_status 429 if {{ sc_http_req_rate(0) gt {int(step.rate.per_second)} }}"
        else:
            yield from (f"http-request {rule}" for rule in self._request_rules(index, step))

    def _request_rules(self, index: int, step: RouteStep) -> Iterable[str]:
        match step.WhichOneof("kind"):
            case "allow" if step.HasField("forwarded"):
                return self._allow_forwarded(step.allow.values, step.forwarded)
            case "allow":
                return [f"deny deny_status 403 unless {clients(step.allow.values, self._files)}"]
            case "hosts":
                hosts = self._files.lines(step.hosts.values)
                return [f"deny deny_status 403 unless {{ req.fhdr(host),lower -m str -f {hosts} }}"]
            case "modern_tls":
                is_old = f"{_HAS_TLS} !{{ var(txn.tls_version) -m str TLSv1.3 }}"
                return [_client_fact("tls_version"), f"deny deny_status 403 if {is_old}"]
            case "password":
                return self._password(step.password)
            case "auth":
                return self._auth(step.auth)
            case "rate":
                return self._rate(index, step.rate)
            case "max_body_bytes":
                return _max_body(step.max_body_bytes)
            case "max_in_flight":
                counts = [f"set-var(txn.in_flight) be_conn({name}),add(txn.in_flight)" for name in self._backends]
                is_full = f"{{ var(txn.in_flight) -m int gt {step.max_in_flight} }}"
                return ["set-var(txn.in_flight) int(0)", *counts, f"deny deny_status 429 if {is_full}"]
            case "to_https":
                return _to_https(step)
            case "redirect":
                return self._redirect(step.redirect)
            case "rewrite":
                return self._rewrite(step.rewrite)
            case "strip":
                return self._strip(step.strip.values)
            case "headers":
                secure = [f"{rule} if {_HAS_TLS}" for rule in self._headers(step.headers.secure_response, 1)]
                self._responses.append(self._headers(step.headers.response, 1) + secure)
                # Remove alternative spellings of the headers (X_Foo for X-Foo) only for Traefik middlewares, which are
                # the named steps. The search slows every request.
                spellings = map(without_header, sorted(step.headers.request) if step.name else ())
                facts = [_client_fact("tls_version")] if secure else []
                return [*facts, *spellings, *self._headers(step.headers.request, 0)]
            case "cors":
                return self._cors(step.cors)
        # An unknown step from a later release: fail closed.
        return ["deny deny_status 403"]

    def _allow_forwarded(self, networks: Sequence[str], strategy: RouteStep.Forwarded) -> Iterator[str]:
        """Check X-Forwarded-For against an allow list.

        The frontend stores the Nth entry from the end in `txn.entryN`. A missing or invalid entry is denied.
        """
        numbers = [strategy.depth] if strategy.depth else range(1, MAX_FORWARDED + 1)
        yield "unset-var(txn.allowed)"
        yield f"set-var(txn.depth) int({numbers[0]})"
        for number in numbers:
            entry, is_next = f"var(txn.entry{number}) -m ip", f"{{ var(txn.depth) -m int {number} }}"
            if strategy.excluded:
                excluded = clients(strategy.excluded, self._files, entry)
                yield f"set-var(txn.depth) int({number + 1}) if {is_next} {excluded}"
            yield f"set-var(txn.allowed) bool(1) if {is_next} {clients(networks, self._files, entry)}"
        yield "deny deny_status 403 unless { var(txn.allowed) -m found }"

    def _password(self, step: RouteStep.Password) -> Iterator[str]:
        users = {user: hash for user, _, hash in (one.partition(":") for one in step.users)}
        key = self._files.settings("passwords", {user: [hash] for user, hash in sorted(users.items())})
        checker = f"abns@{checker_socket(self._files.directory)}"
        route = {"service": [digest(self._service.encode())], "route": [self._limiter], "checker": [checker]}
        # passwords.lua sets the variable. HAProxy continues after a script error, so an unset variable must deny
        # access.
        correct, wrong = "{ var(txn.password) -m int 1 }", "{ var(txn.password) -m int 2 }"
        yield "deny deny_status 400 if { req.fhdr_cnt(authorization) gt 1 }"
        yield "unset-var(txn.password)"
        # A request has one stick counter for caching the result, so only the first password step uses it. Later steps
        # rely on the password checker's own cache.
        remembers, self._remembers_logins = not self._remembers_logins, True
        if remembers:
            yield f'set-var-fmt(txn.said) "{key} %[req.fhdr(authorization)]"'
            yield "track-sc1 var(txn.said),digest(sha256),hex table admitted"
            yield "set-var(txn.password) sc_get_gpt0(1)"
        yield f"lua.password {key} {self._files.settings('passwords', route)} unless {correct} || {wrong}"
        yield _ABANDON
        if remembers:
            yield from (f"sc-set-gpt0(1) 1 if {correct}", f"sc-set-gpt0(1) 2 if {wrong}")
        challenge = self._files.text(f'Basic realm="{step.realm.replace(chr(34), "") or "flota"}"')
        refusal = 'return status 401 content-type text/plain string "401 Unauthorized\\n"'
        yield f"{refusal} hdr WWW-Authenticate {challenge} if {wrong}"
        yield f"deny deny_status 503 unless {correct}"
        if step.user_header:
            self.added[0] += 256
            yield without_header(step.user_header)
            yield f"set-header {step.user_header} %[http_auth_user]"
        if step.remove_header:
            yield "del-header Authorization"

    def _auth(self, step: RouteStep.Auth) -> Iterator[str]:
        url = urlsplit(step.url)
        settings = {
            "backend": [auth_backend(step)],
            "host": [url.netloc],
            "target": [(url.path or "/") + (f"?{url.query}" if url.query else "")],
            "given": [name.lower() for name in step.request_headers],
            "taken": [name.lower() for name in step.response_headers],
            "removed": [name.lower().replace("_", "-") for name in step.response_headers],
            "cookies": step.cookies,
            "sign_in": [step.sign_in] if step.sign_in else [],
            "keep_method": ["yes"] if step.keep_method else [],
            "page": [step.page] if step.page else [],
            **{f"status_{status}": [str(shown)] for status, shown in sorted(step.page_statuses.items())},
        }
        self.added = [size + _AUTH_BYTES for size in self.added]
        self._responses.append(["lua.auth_cookies if { var(txn.cookies) -m found }"])
        # HAProxy continues after an error in a script, so the script must admit the request explicitly.
        yield "unset-var(txn.admitted)"
        yield f"lua.auth {self._files.settings('auth', settings)}"
        yield _ABANDON
        yield "deny deny_status 503 unless { var(txn.admitted) -m found }"

    def _rate(self, index: int, step: RouteStep.Rate) -> Iterator[str]:
        settings = {"of": [f"{self._limiter} {index}"], "rate": [f"{step.per_second!r}"], "burst": [str(step.burst)]}
        key = self._files.settings("rate", settings | {"header": [step.header] if step.header else []})
        yield f"deny deny_status 429 unless {{ lua.within_rate({key}) eq 1 }}"

    def _replaced(self, sample: str, step: RouteStep.Replace, before: str = "") -> Iterator[str]:
        """If the step's pattern matches the HAProxy sample fetch `sample`, store the rewritten text in `txn.new`."""
        pattern = translate(step.pattern)
        parts = replacement_parts(pattern, step.replacement)
        value = "".join(literal(part) if isinstance(part, str) else f"\\{part + 1}" for part in parts)
        yield f"deny deny_status 400 unless {{ {sample} -m reg -f {self._files.lines([decidable(step.pattern)])} }}"
        yield "unset-var(txn.new)"
        if step.pattern.startswith("^") and "|" not in step.pattern:
            entry = {limited(f"^(.*?){pattern.text}(.*)$"): f"{before}\\1{value}\\{len(pattern.groups) + 2}"}
            yield f"set-var(txn.new) {sample},map_regm({self._files.map(entry)})"
        else:
            yield from self._each_replaced(sample, pattern, f"\\1{value}", before)

    def _each_replaced(self, sample: str, pattern: Pattern, value: str, before: str) -> Iterator[str]:
        """Replace every match, one per map lookup. `txn.rest` is a match's last character plus the text after it.

        Word boundaries and `^` need that character. As in Go, an empty match right after another one does not count.
        """
        count, first, later = len(pattern.groups), pattern.text, f"(?>{pattern.text})(?<!^.)"
        tail, rest = "(?<=(.))(.*)$", f"\\{count + 1}\\{count + 2}"
        first_piece = self._files.map({limited(f"^(.*?){first}"): f"{before}{value}"})
        # The second pattern handles an empty match at the start of the text, which has no preceding character.
        first_rest = {limited(f"^(?>.*?{first}){tail}"): rest, limited(f"^{first}(.*)$"): f"/\\{count + 1}"}
        later_piece = self._files.map({limited(f"^.(.*?){later}"): value})
        later_rest = self._files.map({limited(f"^..*?{later}{tail}"): rest})
        matches_again = f"{{ var(txn.rest),map_regm({later_rest}) -m found }}"
        matched, more = "{ var(txn.new) -m found }", "{ var(txn.more) -m found }"
        yield f"set-var(txn.new) {sample},map_regm({first_piece})"
        yield f"set-var(txn.rest) {sample},map_regm({self._files.map(first_rest)}) if {matched}"
        yield "unset-var(txn.more)"
        yield f"set-var(txn.more) bool(1) if {matched} {matches_again}"
        for _ in range(MAX_MATCHES - 1):
            yield f"set-var-fmt(txn.new) %[var(txn.new)]%[var(txn.rest),map_regm({later_piece})] if {more}"
            yield f"set-var(txn.rest) var(txn.rest),map_regm({later_rest}) if {more}"
        yield f"deny deny_status 400 if {more} {matches_again}"
        yield f"set-var-fmt(txn.new) %[var(txn.new)]%[var(txn.rest),regsub(^.,)] if {matched}"

    def _redirect(self, step: RouteStep.Replace) -> Iterator[str]:
        yield "set-var-fmt(txn.url) %[req.fhdr(x-forwarded-proto)]://%[req.fhdr(host)]%[pathq]"
        yield from self._replaced("var(txn.url)", step)
        changed = "{ var(txn.new) -m found } !{ var(txn.new),strcmp(txn.url) eq 0 }"
        for code, method in _codes(step.permanent):
            yield f"redirect location %[var(txn.new)] code {code} if {changed} {method}"

    def _rewrite(self, step: RouteStep.Replace) -> Iterator[str]:
        self.added[0] += len(step.replacement) + (1024 if step.former_header else 0)
        yield "set-var(txn.old) path"
        # As in Traefik, the next step sees a completely stripped path as empty, not as `/`.
        yield "set-var(txn.old) path,rtrim(/) if { var(txn.emptied) -m bool }"
        yield from self._replaced("var(txn.old)", step, before="/")
        if step.former_header:
            yield f"set-header {step.former_header} %[path] if {{ var(txn.new) -m found }}"
        # Drop the extra leading slash, which `before` added in case the result has none. Traefik's path replacements
        # (the steps with `former_header`) keep any further slashes.
        yield from _set_path("^//,/" if step.former_header else "^/+,/")

    def _strip(self, sources: Iterable[str]) -> Iterator[str]:
        patterns = {limited(f"^({one.text})(.*)$"): len(one.groups) + 2 for one in map(translate, sources)}
        rests = self._files.map({pattern: f"/\\{last}" for pattern, last in patterns.items()})
        prefixes = self._files.map(dict.fromkeys(patterns, "\\1"))
        self.added[0] += max(map(len, patterns)) // 2
        yield "unset-var(txn.new)"
        yield f"set-var(txn.new) path,map_regm({rests})"
        yield f"set-var(txn.prefix) path,map_regm({prefixes})"
        yield "set-header X-Forwarded-Prefix %[var(txn.prefix)] if { var(txn.new) -m found }"
        yield from _set_path("//+,/,g")

    def _headers(self, headers: Mapping[str, str], direction: int) -> list[str]:
        self.added[direction] += sum(len(name) + len(value) + _HEADER_OVERHEAD for name, value in headers.items())
        return [
            f"set-header {name} {self._files.text(value)}" if value else f"del-header {name}"
            for name, value in sorted(headers.items())
        ]

    def _cors(self, step: RouteStep.Cors) -> Iterator[str]:
        origin, known = "Access-Control-Allow-Origin", "{ var(txn.origin) -m found }"
        if "*" in step.origins:
            yield "set-var(txn.origin) str(*)"
        else:
            origins = self._files.lines(step.origins)
            yield f"set-var(txn.origin) req.fhdr(origin) if {{ req.fhdr(origin) -m str -f {origins} }}"
        self.added[1] += 512
        self._responses.append([f"set-header {origin} %[var(txn.origin)] if {known}", "add-header Vary Origin"])
        header_arguments = "".join(
            f" hdr {name} {self._files.text(text)}" for name, text in sorted(step.preflight_headers.items())
        )
        preflight = "METH_OPTIONS { req.fhdr(origin) -m found } { req.fhdr(access-control-request-method) -m found }"
        yield f"return status 200{header_arguments} hdr Vary Origin hdr {origin} %[var(txn.origin)] if {preflight}"


def without_header(name: str) -> str:
    """A rule that removes a request's header in all spellings: to PHP and others `-`, `_` and `.` are the same."""
    return f"del-header '^{re.sub('[-_]', '[^a-z0-9]', name.lower())}$' -m reg"


def auth_backend(step: RouteStep.Auth) -> str:
    """Return the name of the authentication service's backend."""
    return f"auth-{step.service_id}-{step.port}-{step.protocol}"


def clients(networks: Iterable[str], files: Files, address: str = "src") -> str:
    """Return an HAProxy condition that `address`, by default the client's, is in one of the networks."""
    normal = (str(ipaddress.ip_network(network.partition("%")[0], strict=False)) for network in networks)
    return f"{{ {address} -f {files.lines(normal)} }}"


def _client_fact(name: str) -> str:
    """Return the rule that sets a variable of CLIENT_FACTS, unless the inner frontend has set it."""
    return f"set-var(txn.{name},ifnotexists) {CLIENT_FACTS[name]}"


def _to_https(step: RouteStep) -> Iterator[str]:
    """Redirect to HTTPS.

    A named step is a Traefik middleware. As in Traefik, it also redirects HTTPS requests for other ports to port 443.
    """
    location = "https://%[req.fhdr(host),host_only]%[pathq]"
    for code, method in _codes(step.to_https):
        other_port = f" || {{ req.fhdr(host) -m reg ':(?!443$)[0-9]+$' }} {method}" if step.name else ""
        yield f"redirect location {location} code {code} if !{SECURE} {method}{other_port}"


def _max_body(size: int) -> list[str]:
    """Limit the body size, and refuse a body of unknown length.

    An HTTP/2 request need not announce its body in a header, so the rules wait for the body's first byte.
    """
    unannounced = f"{_IS_HTTP2} !{{ req.fhdr(content-length) -m found }} !{{ req.fhdr(upgrade) -m found }}"
    too_large, has_body = f"{{ req.hdr_val(content-length) gt {size} }}", f"{unannounced} {{ req.body_len gt 0 }}"
    return [
        _client_fact("http_version"),
        f"wait-for-body time 15s at-least 1 if {unannounced}",
        # If HAProxy 2.6 responds while the client is still sending, it resets the stream and the client misses the
        # response. So wait for the body, up to the buffer's size.
        f"wait-for-body time 5s if {_IS_HTTP2} {too_large} || {has_body}",
        f"deny deny_status 413 if {too_large} || {has_body}",
        f"deny deny_status 413 if !{_IS_HTTP2} {{ req.fhdr(transfer-encoding) -m found }}",
    ]


def _codes(permanent: bool) -> tuple[tuple[int, str], ...]:
    """Return a redirect's status codes and their conditions. Methods other than GET need a code that preserves them."""
    return ((301, _GET), (308, f"!{_GET}")) if permanent else ((302, _GET), (307, f"!{_GET}"))


def _set_path(slashes: str) -> Iterator[str]:
    """Set the path to `txn.new`. `slashes` has the arguments of a `regsub` that normalizes its slashes.

    Dot segments are refused: stripping `/api` from `/api../admin` would give the backend `/../admin`.
    """
    yield f"deny deny_status 400 if {{ var(txn.new) -m reg {DOT_SEGMENT} }}"
    yield "set-var(txn.emptied) var(txn.new),length,sub(1),not"
    yield f"set-path %[var(txn.new),regsub({slashes})] if {{ var(txn.new) -m found }}"
