"""The supported log drivers and options, with Docker's names. They are validated before a deploy, and again by the
worker.

Every driver's lines are kept in files for `service logs`. The REMOTE drivers forward lines from these files to a
collector. Options that control blocking (`mode`, `fluentd-async` …) have no effect, because a container never waits for
its collector. Pure; raises ValueError with user-facing messages.
"""

import re
from collections.abc import Callable, Mapping
from typing import NamedTuple
from urllib.parse import urlsplit

from flota.v1.types_pb2 import Driver

JSON_FILE, LOCAL, JOURNALD, NONE = "json-file", "local", "journald", "none"
SYSLOG, GELF, FLUENTD, LOKI = "syslog", "gelf", "fluentd", "loki"
REMOTE = (SYSLOG, GELF, FLUENTD, LOKI)
NAMES = (JSON_FILE, LOCAL, JOURNALD, *REMOTE, NONE)

_ATTRIBUTES = frozenset({"labels", "labels-regex", "env", "env-regex", "tag"})
# The delivery and cache options that Docker accepts for every driver.
_EVERY = frozenset({"mode", "max-buffer-size", "cache-disabled", "cache-max-size", "cache-max-file", "cache-compress"})
_FILES = frozenset({"max-size", "max-file", "compress"}) | _EVERY
_OPTIONS = {
    JSON_FILE: _FILES | _ATTRIBUTES,
    LOCAL: _FILES,
    JOURNALD: _FILES | _ATTRIBUTES,
    # Aliases of json-file: the empty default, and conmon's name for its file driver.
    "": _FILES | _ATTRIBUTES,
    "k8s-file": _FILES | _ATTRIBUTES,
    SYSLOG: _FILES | _ATTRIBUTES | {
        "syslog-address", "syslog-facility", "syslog-format", "syslog-tls-ca-cert", "syslog-tls-cert", "syslog-tls-key",
        "syslog-tls-skip-verify",
    },
    GELF: _FILES | _ATTRIBUTES | {
        "gelf-address", "gelf-compression-type", "gelf-compression-level", "gelf-tcp-max-reconnect",
        "gelf-tcp-reconnect-delay",
    },
    FLUENTD: _FILES | _ATTRIBUTES | {
        "fluentd-address", "fluentd-async", "fluentd-async-connect", "fluentd-async-reconnect-interval",
        "fluentd-buffer-limit", "fluentd-max-retries", "fluentd-request-ack", "fluentd-retry-wait",
        "fluentd-sub-second-precision", "fluentd-write-timeout",
    },
    LOKI: _FILES | _ATTRIBUTES | {
        "loki-url", "loki-external-labels", "loki-tenant-id", "loki-timeout", "loki-batch-size", "loki-batch-wait",
        "loki-min-backoff", "loki-max-backoff", "loki-retries", "loki-proxy-url", "loki-tls-ca-file",
        "loki-tls-cert-file", "loki-tls-key-file", "loki-tls-server-name", "loki-tls-insecure-skip-verify", "no-file",
        "keep-file",
    },
}  # fmt: skip
FACILITIES = (
    "kern", "user", "mail", "daemon", "auth", "syslog", "lpr", "news", "uucp", "cron", "authpriv", "ftp",
    "", "", "", "", "local0", "local1", "local2", "local3", "local4", "local5", "local6", "local7",
)  # fmt: skip
ADDRESS_OPTIONS = frozenset({"syslog-address", "gelf-address", "fluentd-address", "loki-url", "loki-proxy-url"})
SIZE_OPTIONS = ("max-size", "cache-max-size")
FORMATS = ("rfc3164", "rfc5424", "rfc5424micro")
# The fields that a tag template may use.
TAG_FIELDS = (
    "ID", "FullID", "Name", "ImageID", "ImageFullID", "ImageName", "DaemonName", "Hostname", "Command", "ContainerID",
    "ContainerName", "ContainerImageID", "ContainerImageName", "ContainerLabels",
)  # fmt: skip
_TEMPLATES = ("tag", "loki-external-labels")
_FIELD = re.compile(r"\{\{(?:(?!\{\{)[^}])*?\.(\w+)")
_SWITCHES = {"": False, "true": True, "1": True, "t": True, "false": False, "0": False, "f": False}
_UNITS = {"": 1, "b": 1, "k": 1 << 10, "m": 1 << 20, "g": 1 << 30}
_LABEL = re.compile(r"[a-zA-Z_][a-zA-Z0-9_]*=[^=]*")


class Address(NamedTuple):
    """A collector's address: a host and port, or a socket path."""

    scheme: str
    host: str = ""
    port: int = 0
    path: str = ""


class LogDriverError(ValueError):
    """A user-facing error. `option` is the invalid option, or empty if the driver itself is invalid."""

    def __init__(self, message: str, option: str = "") -> None:
        super().__init__(message)
        self.option = option


def check(driver: Driver) -> None:
    """Validate a driver's name, options and values. Raises LogDriverError."""
    if driver.name not in _OPTIONS and driver.name != NONE:
        raise LogDriverError(f"unknown log driver {driver.name!r}: nodes have {', '.join(NAMES)}")
    if driver.name == NONE:
        # The `none` driver ignores its options.
        return
    known, options = _OPTIONS[driver.name], driver.options
    for option in sorted(options):
        if option not in known:
            name = driver.name or JSON_FILE
            raise LogDriverError(
                f"unknown option {option!r} of log driver {name}: one of {', '.join(sorted(known))}", option
            )
    for option, read in _VALUES.items():
        if option in options:
            _tried(option, read, option, options[option])
    for option, check in _TOGETHER.get(driver.name, {}).items():
        _tried(option, check, options)


def collector_options(driver: str, options: Mapping[str, str]) -> dict[str, str]:
    """Return the options that describe the collector, without those that describe a container's lines."""
    return {key: value for key, value in options.items() if key.startswith(f"{driver}-") and key not in _TEMPLATES}


def _tried(option: str, function: Callable[..., object], *arguments: object) -> None:
    try:
        function(*arguments)
    except ValueError as error:
        raise LogDriverError(str(error), option) from None


def size(option: str, value: str) -> int:
    """Read a stored size, in bytes. "-1" means no limit, and returns 0."""
    text = value.strip().lower()
    if text == "-1":
        return 0
    digits = text.removesuffix("b").rstrip("kmg")
    unit = text[len(digits) :].removesuffix("b")
    if not digits.isdigit() or not digits.isascii() or unit not in _UNITS:
        raise ValueError(f"invalid {option} {text!r} of the log: a size such as 500k, 10m or 1g is needed")
    return int(digits) * _UNITS[unit]


def count(option: str, value: str) -> int:
    """Parse a positive integer."""
    text = value.strip()
    if not text.isdigit() or not text.isascii() or not int(text):
        raise ValueError(f"invalid {option} {text!r} of the log: a number of at least 1 is needed")
    return int(text)


def switch(option: str, value: str) -> bool:
    """Parse a boolean. An empty value is false."""
    text = value.strip().lower()
    if text not in _SWITCHES:
        raise ValueError(f"invalid {option} {value!r} of the log: true or false is needed")
    return _SWITCHES[text]


def syslog_address(options: Mapping[str, str]) -> Address:
    """Return the syslog address. The default is the local /dev/log."""
    text = options.get("syslog-address", "")
    if not text:
        return Address("unixgram", path="/dev/log")
    return _address("syslog-address", text, ("udp", "tcp", "tcp+tls", "unix", "unixgram"), 514)


def gelf_address(options: Mapping[str, str]) -> Address:
    """Return the GELF address, which is required."""
    return _address("gelf-address", options.get("gelf-address", ""), ("udp", "tcp"), 0)


def fluentd_address(options: Mapping[str, str]) -> Address:
    """Return the Fluentd address. The default is 127.0.0.1:24224."""
    text = options.get("fluentd-address", "") or "127.0.0.1"
    return _address("fluentd-address", text if "://" in text else f"tcp://{text}", ("tcp", "tls", "unix"), 24224)


def facility(options: Mapping[str, str]) -> int:
    """The number of a syslog facility."""
    text = options.get("syslog-facility", "") or "daemon"
    if text in FACILITIES:
        return FACILITIES.index(text)
    if text.isdigit() and text.isascii() and int(text) < len(FACILITIES):
        return int(text)
    raise ValueError(f"invalid syslog-facility {text!r}: one of {', '.join(filter(None, FACILITIES))}, or 0 to 23")


def external_labels(options: Mapping[str, str]) -> dict[str, str]:
    """Loki's labels; their values may be templates."""
    text = options.get("loki-external-labels", "container_name={{.Name}}")
    pairs = text.split(",") if text else []
    for pair in pairs:
        if not _LABEL.fullmatch(pair):
            raise ValueError(f"invalid loki-external-labels {text!r}: NAME=VALUE,NAME=VALUE is needed")
    return dict(pair.split("=") for pair in pairs)


def _address(option: str, text: str, schemes: tuple[str, ...], port: int) -> Address:
    """Parse a collector's address. `port` is the default port; 0 means that a port is required."""
    wanted = f"{'://, '.join(schemes)}:// and {'HOST:PORT' if port == 0 else 'HOST[:PORT]'}"
    if any(scheme.startswith("unix") for scheme in schemes):
        wanted += " or a path"
    try:
        parts = urlsplit(text)
        found = parts.port
    except ValueError:
        raise ValueError(f"invalid {option} {text!r}: {wanted} are needed") from None
    if parts.scheme in schemes and parts.scheme.startswith("unix") and parts.path.startswith("/"):
        return Address(parts.scheme, path=parts.path)
    if parts.scheme not in schemes or not parts.hostname or not (found or port) or parts.path not in ("", "/"):
        raise ValueError(f"invalid {option} {text!r}: {wanted} are needed")
    return Address(parts.scheme, parts.hostname, found or port)


def _one_of(*allowed: str) -> Callable[[str, str], object]:
    def check_value(option: str, value: str) -> None:
        if value not in allowed:
            raise ValueError(f"invalid {option} {value!r}: one of {', '.join(filter(None, allowed))}")

    return check_value


def _pattern(option: str, value: str) -> None:
    try:
        re.compile(value)
    except re.error as error:
        raise ValueError(f"invalid {option} {value!r} of the log: {error}") from None


def _level(option: str, value: str) -> None:
    if value not in {str(number) for number in range(-1, 10)}:
        raise ValueError(f"invalid {option} {value!r}: -1 to 9 is needed")


def _template(option: str, value: str) -> None:
    for field in _FIELD.findall(value):
        if field not in TAG_FIELDS:
            raise ValueError(f"invalid {option} {value!r}: {{{{.{field}}}}} is none of {', '.join(TAG_FIELDS)}")


def _not_over_tcp(option: str) -> Callable[[Mapping[str, str]], object]:
    def check(options: Mapping[str, str]) -> None:
        if option in options and gelf_address(options).scheme == "tcp":
            raise ValueError(f"{option} is for udp:// only: GELF over TCP is not compressed")

    return check


def _loki_url(options: Mapping[str, str]) -> None:
    text = options.get("loki-url", "")
    if urlsplit(text).scheme not in ("http", "https") or not urlsplit(text).hostname:
        raise ValueError(f"invalid loki-url {text!r}: such as http://HOST:3100/loki/api/v1/push is needed")


def _unless_empty(read: Callable[[str, str], object]) -> Callable[[str, str], object]:
    return lambda option, value: read(option, value) if value.strip() else None


_VALUES: dict[str, Callable[[str, str], object]] = {
    **dict.fromkeys(SIZE_OPTIONS, _unless_empty(size)),
    **dict.fromkeys(("max-file", "cache-max-file"), _unless_empty(count)),
    **dict.fromkeys(("compress", "fluentd-request-ack", "fluentd-sub-second-precision"), switch),
    "loki-tls-insecure-skip-verify": switch,
    **dict.fromkeys(("labels-regex", "env-regex"), _pattern),
    **dict.fromkeys(_TEMPLATES, _template),
    "syslog-format": _one_of("", *FORMATS),
    "gelf-compression-type": _one_of("gzip", "zlib", "none"),
    "gelf-compression-level": _level,
}
# By driver: checks that read several options, keyed by the option to blame if the check fails.
_TOGETHER: dict[str, dict[str, Callable[[Mapping[str, str]], object]]] = {
    SYSLOG: {"syslog-address": syslog_address, "syslog-facility": facility},
    GELF: {
        "gelf-address": gelf_address,
        **{option: _not_over_tcp(option) for option in ("gelf-compression-type", "gelf-compression-level")},
    },
    FLUENTD: {"fluentd-address": fluentd_address},
    LOKI: {"loki-url": _loki_url, "loki-external-labels": external_labels},
}
