"""Validation of a container's spec.

Semantics: SwarmKit's manager/controlapi and Docker's daemon checks; mistakes that Docker accepts until a task fails on
a node are refused here.
"""

import re
import signal
from collections.abc import Iterable
from functools import partial

from flota.specs.containers.host_lines import HOST_GATEWAY
from flota.specs.errors import BadValue, SpecError, check_each, within
from flota.specs.limits import MAX_SIGNAL, ULIMITS
from flota.specs.messages.diagnostics import setting
from flota.specs.messages.enum_names import check_word
from flota.specs.rules.images import check_image
from flota.specs.rules.mounts import check_mounts
from flota.specs.rules.names import check_duration, check_labels, check_unique, is_address
from flota.specs.rules.templates import check_template
from flota.specs.services.health_checks import parse_http_target
from flota.specs.services.secret_variables import find_secret, secrets_in
from flota.specs.syntax.devices import parse_device_rule
from flota.v1.specs_pb2 import ContainerSpec, ImageVariant
from flota.v1.types_pb2 import ConfigChange, Device, DnsConfig, FileTarget, HealthConfig, Throttle, Ulimit

# Allows '_', which DNS does not, because Docker has always accepted it.
_HOSTNAME = re.compile(r"\w(?:[\w-]*\w)?(?:\.\w(?:[\w-]*\w)?)*", re.ASCII)
# The kernel takes any hostname of this many bytes.
_HOST_NAME_MAX = 64
_DOMAIN_LABEL = re.compile(r"[a-zA-Z0-9_](?:[a-zA-Z0-9_-]*[a-zA-Z0-9_])?")
_CAPABILITY = re.compile(r"(?:CAP_)?[A-Z][A-Z_]*[A-Z]", re.IGNORECASE)
_SYSCTL = re.compile(r"[a-z0-9_]+(?:[./][a-zA-Z0-9_-]+)+")
_REALTIME = re.compile(r"(?:SIG)?RTM(?:IN(?:\+\d{1,2})?|AX(?:-\d{1,2})?)")
_SIGNALS = {name.removeprefix("SIG") for name in signal.Signals.__members__}
_SHORTEST_HEALTH_TIME = 0.001
# The maximum size of a seccomp profile in characters. Docker's default profile has 12,000.
LARGEST_PROFILE = 256 << 10
_IMAGE_ID = re.compile(r"sha256:[0-9a-f]{64}")
_APPARMOR = re.compile(r"[\w./:+@{}-]{1,255}")


def _check_variant(variant: ImageVariant) -> None:
    if not _IMAGE_ID.fullmatch(variant.id):
        raise SpecError.of("id", "id of an image variant", variant.id, "sha256: and 64 hexadecimal digits are needed")
    if not _IMAGE_ID.fullmatch(variant.image.partition("@")[2]):
        raise SpecError.of("image", "image with variants", variant.image, "NAME@ID is needed")


def check_container(container: ContainerSpec) -> None:
    """Validate a container spec, except for references to secrets, configs and networks, which need the store."""
    with within("image"):
        check_image(container.image)
    check_each("image_variants", container.image_variants, _check_variant)
    with within("labels"):
        check_labels("container label", container.labels)
    _check_texts(container)
    if container.hostname and "{{" not in container.hostname:
        _check_hostname(container.hostname)
    check_template("hostname", "hostname", container.hostname)
    if container.hostname and container.uts:
        raise SpecError.of("hostname", "hostname", container.hostname, "it conflicts with the node's (--uts host)")
    if container.dir and not container.dir.startswith("/"):
        raise SpecError.of("dir", "working directory", container.dir, "an absolute path is needed")
    check_each("env", container.env, check_variable)
    check_mounts(container.mounts)
    check_signal(container.stop_signal)
    check_duration("stop_grace_period", "stop grace period", container.stop_grace_period)
    with within("healthcheck"):
        check_health(container.healthcheck)
    check_each("hosts", container.hosts, _check_host_line)
    with within("dns"):
        _check_dns(container.dns)
    if len(container.seccomp_profile) > LARGEST_PROFILE:
        size = f"{len(container.seccomp_profile)} characters"
        raise SpecError.of("seccomp_profile", "seccomp profile", size, f"{LARGEST_PROFILE} are allowed")
    if container.apparmor and not _APPARMOR.fullmatch(container.apparmor):
        raise SpecError.of("apparmor", "AppArmor profile", container.apparmor, "the name of a profile is needed")
    for key in container.sysctls:
        if not _SYSCTL.fullmatch(key):
            raise SpecError.of(("sysctls", key), "sysctl", key, "a name like net.core.somaxconn is needed")
    check_word("on_config_change", "answer to a changed config", container.on_config_change, ConfigChange)
    check_each("capability_add", container.capability_add, check_capability)
    check_each("capability_drop", container.capability_drop, check_capability)
    check_ulimits(container.ulimits)
    _check_devices(container.devices)
    if container.cgroup not in ("", "host"):
        raise SpecError.of("cgroup", "cgroup namespace", container.cgroup, "only host is allowed")
    check_each("device_rules", container.device_rules, _check_device_rule)
    check_each("throttles", container.throttles, check_throttle)


def _check_device_rule(rule: str) -> None:
    try:
        parse_device_rule(rule)
    except BadValue as error:
        raise SpecError.of((), "device rule", rule, error.allowed) from None


def check_throttle(throttle: Throttle) -> None:
    """Validate a limit on a block device. Only a node knows whether it has the device."""
    check_word("kind", "kind of an I/O limit", throttle.kind, Throttle.Kind)
    if not throttle.device.startswith("/") or "\0" in throttle.device:
        raise SpecError.of("device", "device of an I/O limit", throttle.device, "a path such as /dev/sda is needed")


def _check_texts(container: ContainerSpec) -> None:
    fields = [
        ("command", "command", container.command), ("args", "argument", container.args),
        ("groups", "group", container.groups), ("user", "user", [container.user]),
        ("dir", "working directory", [container.dir]),
    ]  # fmt: skip
    for path, field, values in fields:
        for value in values:
            if "\0" in value:
                raise SpecError.of(path, field, value, "it contains a NUL character")


def _check_hostname(hostname: str) -> None:
    if hostname.isprintable() and len(hostname.encode()) <= _HOST_NAME_MAX:
        return
    labels = hostname.split(".")
    if not _HOSTNAME.fullmatch(hostname) or len(hostname) > 253 or max(map(len, labels)) > 63:
        allowed = "DNS labels of at most 63 letters, digits, '-' and '_' are needed, joined by dots"
        raise SpecError.of("hostname", "hostname", hostname, allowed)


def check_variable(variable: str, *, is_template: bool = True) -> None:
    """Validate KEY=VALUE, or a bare KEY, which unsets the image's variable."""
    key = variable.partition("=")[0]
    if not key:
        raise SpecError.of("", "environment variable", variable, "KEY=VALUE is needed, with a key, or KEY")
    if "\0" in variable:
        raise SpecError.of("", "environment variable", key, "it contains a NUL character")
    value = variable.partition("=")[2]
    try:
        if is_template:
            check_template("", key, value, reads_secrets=bool(secrets_in(value)))
    except SpecError as error:
        # The error omits the value, because every user can read why a followed stack's commit has failed.
        raise SpecError.of("", "environment variable", key, error.allowed) from None


def check_signal(name: str) -> None:
    """Validate a signal name (with or without SIG) or number. Empty means the image's stop signal."""
    if not name:
        return
    upper = name.upper()
    if name.isascii() and name.isdigit():
        known = 1 <= int(name) <= MAX_SIGNAL
    else:
        known = upper.removeprefix("SIG") in _SIGNALS or bool(_REALTIME.fullmatch(upper))
    if not known:
        allowed = f"a name like SIGTERM or a number from 1 to {MAX_SIGNAL} is needed"
        raise SpecError.of("stop_signal", "stop signal", name, allowed)


def check_capability(name: str) -> None:
    """A capability's name, with or without CAP_, or ALL."""
    if not _CAPABILITY.fullmatch(name):
        raise SpecError.of("", "capability", name, "a name like CAP_NET_ADMIN, or ALL, is needed")


def check_health(health: HealthConfig) -> None:
    """Validate a health check. An empty one means the image's health check."""
    check_word("action", "health action", health.action, HealthConfig.Action)
    if sum(map(bool, (health.test, health.http, health.tcp))) > 1:
        kinds = "a command (or none), HTTP or TCP"
        raise SpecError("http" if health.http else "tcp", f"a service has one kind of health check: {kinds}")
    if health.tcp >= 1 << 16:
        raise SpecError.of("tcp", "port of the health check", health.tcp, "1 to 65535 are allowed")
    if health.http:
        try:
            parse_http_target(health.http)
        except BadValue as error:
            raise SpecError.of("http", "HTTP health check", health.http, error.allowed) from None
    if health.test:
        kind = health.test[0]
        if kind not in ("NONE", "CMD", "CMD-SHELL"):
            raise SpecError.of(("test", 0), "health check", kind, "it begins with NONE, CMD or CMD-SHELL")
        if kind != "NONE" and len(health.test) == 1:
            allowed = {"CMD": "a command and its arguments", "CMD-SHELL": "one line for the shell"}
            raise SpecError.of("test", "health check", list(health.test), f"{kind} is followed by {allowed[kind]}")
    for path in ("interval", "timeout", "start_period", "start_interval"):
        field, value = f"health {path.replace('_', ' ')}", getattr(health, path)
        check_duration(path, field, value)
        length = value.seconds + value.nanos / 1e9
        if 0 < length < _SHORTEST_HEALTH_TIME:
            raise SpecError.of(path, field, f"{length:g}s", "0 (the default) or at least 1 ms is needed")


def _check_host_line(line: str) -> None:
    address, *names = line.split() or [""]
    if not names or not (address == HOST_GATEWAY or is_address(address)):
        raise SpecError.of("", "host", line, "an address and at least one name are needed: '10.0.0.1 database'")


def _check_dns(dns: DnsConfig) -> None:
    for index, server in enumerate(dns.nameservers):
        if not is_address(server):
            raise SpecError.of(("nameservers", index), "DNS server", server, "an IP address is needed")
    for index, domain in enumerate(dns.search):
        if not domain.isprintable():
            raise SpecError.of(("search", index), "DNS search domain", domain, "a domain name is needed")
    for index, option in enumerate(dns.options):
        if not option.isprintable():
            allowed = "an option of resolv.conf(5) is needed, such as ndots:2"
            raise SpecError.of(("options", index), "DNS option", option, allowed)


def is_domain(text: str) -> bool:
    """Whether the text consists of DNS labels, with an optional trailing dot."""
    return all(map(_DOMAIN_LABEL.fullmatch, text.removesuffix(".").split(".")))


def check_ulimits(ulimits: Iterable[Ulimit]) -> None:
    """Check that each ulimit is known and occurs once, and that no soft limit exceeds its hard limit."""
    seen: set[str] = set()
    for index, ulimit in enumerate(ulimits):
        with within("ulimits", index):
            if ulimit.name not in ULIMITS:
                raise SpecError.of("name", "ulimit", ulimit.name, f"allowed are {', '.join(ULIMITS)}")
            if ulimit.name in seen:
                raise SpecError.of("name", "ulimit", ulimit.name, "it is given twice")
            seen.add(ulimit.name)
            if ulimit.soft < -1 or ulimit.hard < -1:
                lower = min(ulimit.soft, ulimit.hard)
                raise SpecError.of("hard", f"ulimit {ulimit.name}", lower, "-1 means no limit")
            if ulimit.hard != -1 and (ulimit.soft == -1 or ulimit.soft > ulimit.hard):
                both = f"{ulimit.soft}:{ulimit.hard}"
                raise SpecError.of(
                    "soft", f"ulimit {ulimit.name}", both, "the soft limit must not be above the hard one"
                )


def _check_devices(devices: Iterable[Device]) -> None:
    seen: set[str] = set()
    for index, device in enumerate(devices):
        target = device.target or device.source
        with within("devices", index):
            for path, field, value in (("source", "device", device.source), ("target", "device target", target)):
                if not value.startswith("/") or ".." in value.split("/") or "\0" in value:
                    allowed = "an absolute path without '..' is needed, such as /dev/fuse"
                    raise SpecError.of(path, field, value, allowed)
            if set(device.permissions) - set("rwm") or len(set(device.permissions)) != len(device.permissions):
                field = f"permissions of device {device.source}"
                raise SpecError.of("permissions", field, device.permissions, "allowed are r, w and m, each once")
            if target in seen:
                raise SpecError.of("target", "device", target, "it is given twice")
            seen.add(target)


def check_files(container: ContainerSpec) -> None:
    """Validate the targets of secrets and configs, and the variables that refer to secrets. `file` must be set."""
    for word, files in (
        ("secret", [reference.file for reference in container.secrets]),
        ("config", [reference.file for reference in container.configs]),
    ):
        for index, file in enumerate(files):
            with within(f"{word}s", index, "file"):
                check_file(word, file)
        check_unique(f"{word}s", f"{word} target", (file.name for file in files))
    check_each("env", container.env, partial(check_secrets_of_variable, container))


def check_secrets_of_variable(container: ContainerSpec, variable: str) -> None:
    """Check that every secret that a variable refers to is one of the container's secrets."""
    key, _, value = variable.partition("=")
    for name in secrets_in(value):
        if name is not None and find_secret(container, name) is None:
            targets = ", ".join(each.file.name for each in container.secrets) or "none"
            allowed = (
                f"it is not among the service's secrets ({targets}): add it "
                + setting("with --secret or ")
                + "under secrets:"
            )
            raise SpecError.of("", f"secret of variable {key}", name, allowed)


def check_file(word: str, file: FileTarget) -> None:
    """The target of one secret or config in the container."""
    if not file.name or file.name.endswith("/") or ".." in file.name.split("/") or "\0" in file.name:
        raise SpecError.of("name", f"{word} target", file.name, "a file name or path without '..' is needed")
    for field, value in (("uid", file.uid), ("gid", file.gid)):
        if value and not (value.isascii() and value.isdigit()):
            raise SpecError.of(field, f"{word} {field}", value, "a number is needed")
    if file.mode > 0o7777:
        raise SpecError.of("mode", f"{word} mode", f"{file.mode:o}", "at most 7777 (octal) is allowed")
