"""Parses the reverse proxy's routes: `shop.example.com/api,port=8080,strip-path`."""

import csv
import io

from flota.specs.errors import BadValue, did_you_mean
from flota.specs.routing.reverse_proxy import AUTH_ONLY, LATCH, allowed_of, place_of
from flota.specs.syntax.pairs import split_fields
from flota.specs.syntax.ports import port_number
from flota.specs.syntax.units import duration_message, format_duration, nanoseconds_of, parse_duration, parse_size
from flota.v1.routes_pb2 import HttpRoute

FORM = "HOST[/PATH] is needed, such as shop.example.com, *.example.com/api or /api for any host"
PROTOCOLS = {
    "http": HttpRoute.PROTOCOL_HTTP, "h2c": HttpRoute.PROTOCOL_H2C, "https": HttpRoute.PROTOCOL_HTTPS,
    "tcp": HttpRoute.PROTOCOL_TCP, "passthrough": HttpRoute.PROTOCOL_PASSTHROUGH,
}  # fmt: skip
_SWITCHES = {
    "strip-path": "strip_path", "plain": "plain", "access-log": "access_log", "maintenance": "maintenance",
    "compress": "compress",
}  # fmt: skip
_NAMES = {
    "users": "users_secret", "error-page": "error_page", "auth": "auth", "sign-in": "sign_in", "redirect": "redirect",
    "rewrite": "rewrite",
}  # fmt: skip
_HEADERS = {"request-header": "request_headers", "response-header": "response_headers"}
_KEYS = (
    "port",
    "protocol",
    "timeout",
    "cookie",
    "user",
    "allow",
    "max-body",
    "max-requests",
    "burst",
    "auth-header",
    *_SWITCHES,
    *_NAMES,
    *_HEADERS,
)


def parse_route(text: str) -> HttpRoute:
    """HOST[/PATH], followed by options, separated by commas. Raises BadValue."""
    place, *fields = split_fields(text) or [""]
    route = parse_place(place, text)
    for field in fields:
        key, _, value = field.strip().partition("=")
        if key in _SWITCHES and value in ("", "true", "false"):
            setattr(route, _SWITCHES[key], value != "false")
            continue
        if not value:
            raise BadValue(text, f"{field!r} must be key=value{did_you_mean(key, _KEYS)}")
        match key:
            case "auth-header":
                route.auth_headers.append(value)
            case _ if key in _NAMES:
                setattr(route, _NAMES[key], value)
            case "port":
                route.port = port_number(value, text)
            case "protocol" if value in PROTOCOLS:
                route.protocol = PROTOCOLS[value]
            case "protocol":
                raise BadValue(text, f"the protocol {value!r} is not one of {', '.join(PROTOCOLS)}")
            case "cookie":
                route.sticky_cookie = value
            case "timeout":
                route.timeout.CopyFrom(duration_message(parse_duration(value)))
            case "user":
                route.users.append(value)
            case "allow":
                route.allowed.append(value)
            case "max-body":
                route.max_body_bytes = parse_size(value)
            case "max-requests" | "burst" if value.isascii() and value.isdigit() and 0 < int(value[:11]) < 1 << 32:
                setattr(route, key.replace("-", "_"), int(value))
            case "burst":
                raise BadValue(text, f"{value!r} is no number of requests")
            case "max-requests":
                raise BadValue(text, f"{value!r} is no number of requests per second")
            case "request-header" | "response-header":
                name, colon, content = value.partition(":")
                if not colon:
                    raise BadValue(text, f"{key}=NAME:VALUE is needed, or NAME: to take it out")
                getattr(route, _HEADERS[key])[name] = content.strip()
            case _:
                raise BadValue(text, f"the key {key!r} is not known{did_you_mean(key, _KEYS)}")
    if route.auth and not route.allowed:
        route.allowed.append(LATCH)
    return route


def parse_place(text: str, whole: object = None) -> HttpRoute:
    """HOST[/PATH] alone. Raises BadValue."""
    whole = text if whole is None else whole
    if text == AUTH_ONLY:
        return HttpRoute(auth_only=True, allowed=[LATCH])
    scheme, separator, _ = text.partition("://")
    if separator:
        raise BadValue(whole, f"omit {scheme}://, as a route serves both http and https")
    host, slash, path = text.partition("/")
    if not text or "=" in host:
        raise BadValue(whole, FORM)
    if ":" in host:
        raise BadValue(whole, "omit the port: clients use 80 or 443; port=8080 sets the container's port")
    return HttpRoute(host="" if host == "*" else host.lower().rstrip("."), path=f"/{path}".rstrip("/") if slash else "")


def route_text(route: HttpRoute) -> str:
    """Format `route` for parse_route."""
    words = [place_of(route)]
    if route.port:
        words.append(f"port={route.port}")
    if route.protocol:
        words += [f"protocol={word}" for word, protocol in PROTOCOLS.items() if protocol == route.protocol]
    words += [word for word, field in _SWITCHES.items() if getattr(route, field)]
    if route.sticky_cookie:
        words.append(f"cookie={route.sticky_cookie}")
    words += [f"user={user}" for user in route.users]
    words += [f"{word}={name}" for word, field in _NAMES.items() if (name := getattr(route, field))]
    words += [f"allow={network}" for network in allowed_of(route)]
    words += [f"auth-header={name}" for name in route.auth_headers]
    if route.max_body_bytes:
        words.append(f"max-body={route.max_body_bytes}")
    if route.max_requests:
        words.append(f"max-requests={route.max_requests}")
    if route.burst:
        words.append(f"burst={route.burst}")
    if route.HasField("timeout"):
        words.append(f"timeout={format_duration(nanoseconds_of(route.timeout))}")
    for word, field in _HEADERS.items():
        words += [f"{word}={name}:{value}" for name, value in sorted(getattr(route, field).items())]
    line = io.StringIO()
    csv.writer(line, lineterminator="").writerow(words)
    return line.getvalue()
