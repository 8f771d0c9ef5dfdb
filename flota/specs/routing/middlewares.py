"""Converts a Traefik middleware to the steps of a route (see Traefik's reference of HTTP middlewares). Pure.

An unsupported option raises an error, and the route then denies all requests. Options that are known not to restrict
access are ignored instead.
"""

import ipaddress
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass

from flota.specs.errors import BadValue
from flota.specs.routing.definitions import SEPARATOR
from flota.specs.routing.reverse_proxy import MAX_FORWARDED
from flota.specs.routing.route_order import normal_escapes
from flota.specs.routing.route_patterns import LONGEST, literal, replacement_parts, translate
from flota.specs.rules import routes as rules
from flota.specs.syntax.traefik import is_true, split_list
from flota.specs.syntax.units import parse_duration
from flota.v1.routes_pb2 import RouteStep

# Middlewares and options that can be ignored, because they neither restrict access nor change a request's target.
_IGNORED = re.compile(
    r"(circuitbreaker|contenttype|errors|retry|compress)(\..+)?|buffering\.(mem.+|maxresponsebodybytes|retryexpression)"
    r"|forwardauth\.(tls\..+|headerfield|maxresponsebodysize)|ratelimit\.redis\..+|.+\.rejectstatuscode"
    r"|headers\.(hostsproxyheaders|sslproxyheaders\..+|sslhost|sslforcehost|isdevelopment"
    r"|accesscontrolalloworiginlistregex)"
)
_TEXT_HEADERS = {
    "customframeoptionsvalue": "X-Frame-Options", "custombrowserxssvalue": "X-XSS-Protection",
    "contentsecuritypolicy": "Content-Security-Policy", "publickey": "Public-Key-Pins",
    "contentsecuritypolicyreportonly": "Content-Security-Policy-Report-Only", "referrerpolicy": "Referrer-Policy",
    "permissionspolicy": "Permissions-Policy", "featurepolicy": "Feature-Policy",
}  # fmt: skip
_FLAG_HEADERS = {
    "framedeny": ("X-Frame-Options", "DENY"), "contenttypenosniff": ("X-Content-Type-Options", "nosniff"),
    "browserxssfilter": ("X-XSS-Protection", "1; mode=block"), "addvaryheader": ("", ""),
    "accesscontrolallowcredentials": ("Access-Control-Allow-Credentials", "true"),
}  # fmt: skip
_MAX_PREFIXES = 50
_STATUS = re.compile("[2-5][0-9][0-9]")


def list_items(text: str) -> list[str]:
    """Split a list value that comes from a file or a label."""
    return [one for one in text.split(SEPARATOR) if one] if text.endswith(SEPARATOR) else split_list(text)


class Options:
    """A middleware's options. Reading an option consumes it, so `left` holds the unread ones."""

    def __init__(self, values: Mapping[str, str], behind_proxy: bool) -> None:
        kinds = {key.partition(".")[0] for key in values}
        if len(kinds) != 1:
            raise BadValue(", ".join(sorted(kinds)), "a middleware has one type")
        self.kind = kinds.pop()
        if values.get(self.kind, "").lower() not in ("", "true"):
            raise BadValue(values[self.kind][:100], f"{self.kind} is switched off, so Traefik drops its routers")
        self.left = {key.partition(".")[2]: value for key, value in values.items() if "." in key}
        self._behind_proxy = behind_proxy

    def text(self, key: str) -> str:
        """Read a string option; empty if it is absent."""
        return self.left.pop(key, "")

    def flag(self, key: str) -> bool:
        """Read a boolean option; False if it is absent. Raises BadValue."""
        text = self.text(key)
        if not is_true(text) and text.lower() not in ("", "0", "f", "false"):
            raise BadValue(text[:100], f"{key} needs true or false")
        return is_true(text)

    def number(self, key: str, most: int = (1 << 31) - 1) -> int:
        """Read an integer option; 0 if it is absent. Raises BadValue."""
        text = self.text(key) or "0"
        if not re.fullmatch("[0-9]{1,19}", text) or int(text) > most:
            raise BadValue(text, f"{key} needs a number up to {most}")
        return int(text)

    def items(self, key: str, needed: bool = False) -> list[str]:
        """Read a list option. Raises BadValue."""
        found = list_items(self.text(key))
        if needed and not found:
            raise BadValue(self.kind, f"{key} is missing")
        return found

    def below(self, key: str) -> dict[str, str]:
        """Read all options nested under `key` as a mapping."""
        return {one[len(key) + 1 :]: self.left.pop(one) for one in list(self.left) if one.startswith(f"{key}.")}

    def client_strategy(self, key: str) -> RouteStep.Forwarded | None:
        """Read an ipStrategy. None means the client address that the reverse proxy determines. Raises ValueError."""
        depth, excluded = self.number(f"{key}.depth", MAX_FORWARDED), _networks(self.items(f"{key}.excludedips"))
        if not depth and not excluded:
            return None
        if not self._behind_proxy:
            raise BadValue(key, "it needs `flota swarm update --trusted-proxy`")
        return RouteStep.Forwarded(depth=depth, excluded=[] if depth else excluded)


@dataclass(frozen=True)
class ErrorPages:
    """An `errors` middleware. `statuses` maps each intercepted status to the status that the client receives."""

    service: str
    path: str
    statuses: Mapping[int, int]


def error_pages(options: Options) -> ErrorPages | None:
    """Parse an `errors` middleware, or return None if it is invalid.

    This middleware does not restrict access, so its route can keep serving without it.
    """
    path = "/" + options.text("query").removeprefix("/")
    statuses = {status: status for text in options.items("status")[:50] for status in _statuses(text)}
    for text, new in options.below("statusrewrites").items():
        statuses |= {status: int(new) for status in _statuses(text) if status in statuses and _STATUS.fullmatch(new)}
    is_readable = statuses and len(path) <= LONGEST and re.fullmatch("[!-~]+", path)
    return ErrorPages(options.text("service"), path, statuses) if is_readable else None


def _statuses(text: str) -> range:
    """Parse a status or a range, such as `401` or `400-599`. Statuses below 300 are dropped."""
    first, _, last = text.partition("-")
    if not _STATUS.fullmatch(first) or not _STATUS.fullmatch(last or first):
        return range(0)
    return range(max(int(first), 300), int(last or first) + 1)


def _networks(texts: list[str]) -> list[str]:
    networks = [str(ipaddress.ip_network(one, strict=False)) for one in texts]
    rules.check_networks("", "networks", networks)
    return networks


def steps_of(options: Options, ignored: list[str]) -> list[RouteStep]:
    """Return a middleware's steps, and append its ignored options to `ignored`.

    Raises ValueError (BadValue, BadPattern, SpecError).
    """
    reader = _READERS.get(options.kind)
    if reader is None and not _IGNORED.fullmatch(options.kind):
        raise BadValue(options.kind, "this type is not supported")
    if reader is None:
        ignored.append(options.kind)
        return []
    steps = list(reader(options))
    for key in sorted(options.left):
        if not _IGNORED.fullmatch(f"{options.kind}.{key}"):
            raise BadValue(f"{options.kind}.{key}", "this option is not supported")
        ignored.append(f"{options.kind}.{key}")
    return steps


def _allow(options: Options) -> Iterator[RouteStep]:
    networks = _networks(options.items("sourcerange", needed=True))
    yield RouteStep(allow=RouteStep.Texts(values=networks), forwarded=options.client_strategy("ipstrategy"))


def _password(options: Options) -> Iterator[RouteStep]:
    file = options.text("usersfile")
    step = RouteStep.Password(
        users=options.items("users", needed=not file),
        users_secret=file.rpartition("/")[2],
        realm=options.text("realm"),
        remove_header=options.flag("removeheader"),
        user_header=options.text("headerfield"),
    )
    rules.check_users(step.users, "basicAuth")
    rules.check_headers("", "basicAuth", {step.user_header or "realm": step.realm})
    yield RouteStep(password=step)


def _auth(options: Options) -> Iterator[RouteStep]:
    step = RouteStep.Auth(
        url=options.text("address"),
        response_headers=options.items("authresponseheaders"),
        request_headers=options.items("authrequestheaders"),
        cookies=options.items("addauthcookiestoresponse"),
        sign_in=options.text("authsigninurl"),
        keep_method=options.flag("preserverequestmethod"),
    )
    rules.check_url("", "address", step.url)
    if step.sign_in:
        rules.check_url("", "authSigninURL", step.sign_in)
    for names in (step.response_headers, step.request_headers, [name.replace(".", "_") for name in step.cookies]):
        rules.check_header_names("", "forwardAuth", names)
    if pattern := options.text("authresponseheadersregex"):
        prefix = re.fullmatch(r"(?:\(\?i\))?\^([\w-]{1,128})(?:\.\*\$?)?", pattern, re.ASCII)
        if prefix is None:
            raise BadValue(pattern, "authResponseHeadersRegex can only be a prefix such as ^X-Auth-")
        step.response_headers.append(f"{prefix[1]}*")
    # Ignore these options: the reverse proxy always replaces clients' forwarded headers, and never rewrites redirects.
    options.text("trustforwardheader")
    options.text("preservelocationheader")
    if options.flag("forwardbody"):
        raise BadValue("forwardBody", "this option is not supported")
    options.text("maxbodysize")
    yield RouteStep(auth=step)


def _rate(options: Options) -> Iterator[RouteStep]:
    average, burst, period = options.number("average"), options.number("burst"), options.text("period") or "1"
    seconds = int(period[:9]) if period.isdecimal() else parse_duration(period) / 1e9
    if seconds < 0:
        raise BadValue(period, "the period is negative")
    header = options.text("sourcecriterion.requestheadername")
    header = "host" if options.flag("sourcecriterion.requesthost") else header
    rules.check_header_names("", "rateLimit", [header or "host"])
    options.client_strategy("sourcecriterion.ipstrategy")
    if average:
        yield RouteStep(rate=RouteStep.Rate(per_second=average / (seconds or 1), burst=max(burst, 1), header=header))


def _in_flight(options: Options) -> Iterator[RouteStep]:
    options.text("sourcecriterion.requesthost")
    if amount := options.number("amount"):
        yield RouteStep(max_in_flight=amount)


def _buffering(options: Options) -> Iterator[RouteStep]:
    if size := options.number("maxrequestbodybytes", rules.MAX_BODY_BYTES):
        yield RouteStep(max_body_bytes=size)


def _redirect_scheme(options: Options) -> Iterator[RouteStep]:
    scheme, port, permanent = options.text("scheme"), options.text("port"), options.flag("permanent")
    if scheme not in ("http", "https") or not re.fullmatch("[0-9]{0,5}", port):
        raise BadValue(f"{scheme}:{port}", "the scheme http or https is needed, and a port or none")
    port = "" if (scheme, port) in (("http", "80"), ("https", "443")) else port and f":{port}"
    if (scheme, port) == ("https", ""):
        yield RouteStep(to_https=permanent)
    else:
        yield RouteStep(redirect=_replace(r"^https?://([^/:]*)(?::\d+)?", f"{scheme}://${{1}}{port}", permanent))


def _redirect_regex(options: Options) -> Iterator[RouteStep]:
    yield RouteStep(redirect=_replace(options.text("regex"), options.text("replacement"), options.flag("permanent")))


def _replace(pattern: str, replacement: str, permanent: bool = False, former: str = "") -> RouteStep.Replace:
    if not pattern or len(replacement) > LONGEST or not re.fullmatch("[ -~]*", replacement):
        raise BadValue(replacement[:100], f"a regex is needed, and a replacement of up to {LONGEST} ASCII characters")
    replacement_parts(translate(pattern), replacement)
    replacement = replacement.strip().replace(" ", "%20")
    return RouteStep.Replace(pattern=pattern, replacement=replacement, permanent=permanent, former_header=former)


def _add_prefix(options: Options) -> Iterator[RouteStep]:
    prefix = normal_escapes(options.items("prefix", needed=True)[0])
    yield RouteStep(rewrite=_replace("^", prefix.replace("$", "$$")))


def _replace_path(options: Options) -> Iterator[RouteStep]:
    path = normal_escapes(options.text("path")).replace("$", "$$")
    yield RouteStep(rewrite=_replace("^.*", path, former="X-Replaced-Path"))


def _replace_path_regex(options: Options) -> Iterator[RouteStep]:
    pattern, replacement = options.text("regex").strip(), options.text("replacement")
    yield RouteStep(rewrite=_replace(pattern, replacement.replace("?", "%3F"), former="X-Replaced-Path"))


def _strip(options: Options) -> Iterator[RouteStep]:
    options.flag("forceslash")
    if options.kind == "stripprefix":
        patterns = [literal(normal_escapes(prefix)) for prefix in options.items("prefixes", needed=True)]
    else:
        patterns = options.items("regex", needed=True)
    if len(patterns) > _MAX_PREFIXES:
        raise BadValue(len(patterns), f"at most {_MAX_PREFIXES} prefixes are allowed")
    for pattern in patterns:
        replacement_parts(translate(pattern), "")
    yield RouteStep(strip=RouteStep.Texts(values=patterns))


def _compress(options: Options) -> Iterator[RouteStep]:
    yield RouteStep(compress=True)


def _headers(options: Options) -> Iterator[RouteStep]:
    if hosts := [host.lower() for host in options.items("allowedhosts")]:
        if not all(re.fullmatch(r"[\w.*:\[\]-]{1,260}", host, re.ASCII) for host in hosts):
            raise BadValue(", ".join(hosts)[:100], "allowedHosts needs names of hosts")
        yield RouteStep(hosts=RouteStep.Texts(values=hosts))
    permanent, temporary = options.flag("sslredirect"), options.flag("ssltemporaryredirect")
    if permanent or temporary:
        yield RouteStep(to_https=not temporary)
    step = RouteStep.Headers(request=options.below("customrequestheaders"))
    step.response.update(options.below("customresponseheaders"))
    step.response.update(dict(header for key, header in _FLAG_HEADERS.items() if options.flag(key) and header[0]))
    step.response.update({name: value for key, name in _TEXT_HEADERS.items() if (value := options.text(key))})
    if exposed := options.items("accesscontrolexposeheaders"):
        step.response["Access-Control-Expose-Headers"] = ",".join(exposed)
    more = "; includeSubDomains" * options.flag("stsincludesubdomains") + "; preload" * options.flag("stspreload")
    where = step.response if options.flag("forcestsheader") else step.secure_response
    if seconds := options.number("stsseconds", 1 << 40):
        where["Strict-Transport-Security"] = f"max-age={seconds}{more}"
    yield from _cors(options, step.response.get("Access-Control-Allow-Credentials", ""))
    for headers in (step.request, step.response):
        rules.check_headers("", "headers", headers)
    if step.ByteSize():
        yield RouteStep(headers=step)


def _cors(options: Options, credentials: str) -> Iterator[RouteStep]:
    origins = options.items("accesscontrolalloworiginlist")
    values = {
        "Access-Control-Allow-Methods": ",".join(options.items("accesscontrolallowmethods")),
        "Access-Control-Allow-Headers": ",".join(options.items("accesscontrolallowheaders")),
        "Access-Control-Allow-Credentials": credentials,
        "Access-Control-Max-Age": str(options.number("accesscontrolmaxage") or ""),
    }
    headers = {name: value for name, value in values.items() if value}
    rules.check_headers("", "headers", headers)
    if not all(re.fullmatch(r"[\w.*:/\[\]-]{1,300}", origin, re.ASCII) for origin in origins):
        raise BadValue(", ".join(origins)[:100], "accessControlAllowOriginList needs origins")
    if origins or headers:
        yield RouteStep(cors=RouteStep.Cors(origins=origins, preflight_headers=headers))


_READERS: dict[str, Callable[[Options], Iterator[RouteStep]]] = {
    "ipallowlist": _allow, "ipwhitelist": _allow, "basicauth": _password, "forwardauth": _auth, "ratelimit": _rate,
    "inflightreq": _in_flight, "buffering": _buffering, "redirectscheme": _redirect_scheme,
    "redirectregex": _redirect_regex, "addprefix": _add_prefix, "replacepath": _replace_path,
    "replacepathregex": _replace_path_regex, "stripprefix": _strip, "stripprefixregex": _strip, "compress": _compress,
    "headers": _headers,
}  # fmt: skip
