"""Parsers for the values of flags: networks, secrets, labels, ulimits, hosts. All raise BadValue."""

import ipaddress
import re
from collections.abc import Callable

from flota.specs import constraints
from flota.specs.containers import capabilities
from flota.specs.errors import BadValue, SpecError, did_you_mean
from flota.specs.messages.enum_names import words
from flota.specs.rules.container import check_capability, check_ulimits, is_domain
from flota.specs.syntax.hosts import parse_host
from flota.specs.syntax.pairs import read_pairs
from flota.specs.syntax.units import octal_mode
from flota.v1.types_pb2 import (
    Dependency,
    FileTarget,
    GenericResource,
    NetworkAttachmentConfig,
    PlacementPreference,
    Ulimit,
)

_MAX_DOMAIN = 254
_FILE_KEYS = ("source", "target", "uid", "gid", "mode")
_NETWORK_KEYS = ("name", "alias", "driver-opt", "ip", "ip6")


def _apply_rule[T, R](text: str, rule: Callable[[T], R], value: T) -> R:
    """Apply one of the managers' validation rules locally, so that the error can name the flag."""
    try:
        return rule(value)
    except SpecError as error:
        raise BadValue(text, error.rule) from None


def strict_key_value(text: str) -> tuple[str, str]:
    """Parse KEY=VALUE. The key and the "=" are required."""
    key, equals, value = text.partition("=")
    if not equals or not key:
        raise BadValue(text, "KEY=VALUE is needed")
    return key, value


def network(text: str) -> NetworkAttachmentConfig:
    """Parse a network's name, or name=NAME,alias=ALIAS,…"""
    if "=" not in text:
        if not text:
            raise BadValue(text, "a network's name is needed")
        return NetworkAttachmentConfig(target=text)
    attachment = NetworkAttachmentConfig()
    for key, value in read_pairs(text, _NETWORK_KEYS, trim=True):
        match key:
            case "name":
                attachment.target = value
            case "alias":
                attachment.aliases.append(value.lower())
            case "driver-opt":
                name, _, option = value.lower().partition("=")
                if not name:
                    raise BadValue(text, "driver-opt=NAME=VALUE is needed")
                attachment.driver_options[name.strip()] = option.strip()
            case "ip" | "ip6":
                attachment.addresses.append(value)
            case unknown:
                raise BadValue(text, f"the key {unknown!r} is not known{did_you_mean(unknown, _NETWORK_KEYS)}")
    if not attachment.target:
        raise BadValue(text, "name=NETWORK is missing")
    return attachment


def secret_reference(text: str) -> tuple[str, FileTarget, str]:
    """Like `file_reference`, but also return the variable name given by env=, if any."""
    keys = (*_FILE_KEYS, "env")
    name, file = file_reference(text, "", keys)
    variables = [value for key, value in read_pairs(text, keys) if key == "env"] if "=" in text else []
    if len(variables) > 1 or any("=" in one for one in variables):
        raise BadValue(text, "env= takes the name of one variable")
    return name, file, "".join(variables)


def file_reference(text: str, folder: str, keys: tuple[str, ...] = _FILE_KEYS) -> tuple[str, FileTarget]:
    """A secret or config: NAME, or source=NAME,target=FILE,uid=,gid=,mode=. Without target it appears as folder/NAME.

    Secrets' targets are names within /run/secrets (folder ""), configs' are paths (folder "/").
    """
    if "=" not in text and "," not in text:
        if not text:
            raise BadValue(text, "a name is needed")
        return text, FileTarget(name=folder + text, uid="0", gid="0", mode=0o444)
    name, file = "", FileTarget(uid="0", gid="0", mode=0o444)
    for key, value in read_pairs(text, keys):
        match key:
            case "source" | "src":
                name = value
            case "target":
                file.name = value
            case "uid":
                file.uid = value
            case "gid":
                file.gid = value
            case "mode":
                file.mode = octal_mode(value, text)
            case unknown if unknown not in keys:
                raise BadValue(text, f"the key {unknown!r} is not known{did_you_mean(unknown, keys)}")
    if not name:
        raise BadValue(text, "source=NAME is missing")
    file.name = file.name or folder + name
    return name, file


def preference(text: str) -> PlacementPreference:
    """spread=node.labels.KEY"""
    strategy, equals, descriptor = text.partition("=")
    if strategy.strip() != "spread" or not equals or not descriptor.strip():
        raise BadValue(text, "spread=node.labels.KEY or spread=engine.labels.KEY is needed")
    made = PlacementPreference()
    made.spread.descriptor = descriptor.strip()
    return made


def generic_resource(text: str) -> GenericResource:
    """KIND=COUNT"""
    kind, equals, count = text.partition("=")
    if not equals or not kind or not count.isascii() or not count.isdigit():
        raise BadValue(text, "KIND=COUNT is needed, such as gpu=2")
    return GenericResource(kind=kind, count=int(count))


def ulimit(text: str) -> Ulimit:
    """NAME=SOFT[:HARD]; -1 is unlimited."""
    match = re.fullmatch(r"([a-z]+)=(-1|\d+)(?::(-1|\d+))?", text)
    if match is None:
        raise BadValue(text, "NAME=SOFT[:HARD] is needed, such as nofile=1024:4096")
    soft = int(match[2])
    made = Ulimit(name=match[1], soft=soft, hard=int(match[3]) if match[3] else soft)
    _apply_rule(text, check_ulimits, [made])
    return made


def host_to_remove(text: str) -> tuple[str, str]:
    """HOST[:ADDRESS]: the name, and optionally the one address to remove."""
    if not any(separator in text for separator in ":="):
        return text, ""
    address, _, name = parse_host(text).partition(" ")
    return name, address


def capability(text: str) -> str:
    """A capability's name in Docker's form: CAP_NET_ADMIN, ALL or RESET."""
    _apply_rule(text, check_capability, text.strip())
    return capabilities.normal(text)


def address(text: str) -> str:
    """An IP address."""
    try:
        return str(ipaddress.ip_address(text.strip()))
    except ValueError:
        raise BadValue(text, "an IP address is needed") from None


def search_domain(text: str) -> str:
    """A domain name, or a dot for none."""
    domain = text.strip()
    if domain != "." and not (is_domain(domain) and len(domain) <= _MAX_DOMAIN):
        raise BadValue(text, "a domain name is needed, such as example.com, or . for none")
    return domain


def constraint(text: str) -> str:
    """KEY==VALUE or KEY!=VALUE, without spaces around the operator."""
    return str(_apply_rule(text, constraints.parse, text))


def dependency(text: str) -> Dependency:
    """SERVICE or SERVICE:CONDITION. Raises BadValue."""
    service, colon, condition = text.partition(":")
    conditions = words(Dependency.Condition)
    if not service or (colon and condition not in conditions):
        raise BadValue(text, f"SERVICE[:CONDITION] is needed, with one of {', '.join(conditions)}")
    return Dependency(service=service, condition=conditions[condition or "healthy"])
