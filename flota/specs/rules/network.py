"""Validation of a network's spec."""

import ipaddress
import re
from collections.abc import Collection, Mapping

from flota.specs.errors import NotSupported, Path, SpecError, check_each, within
from flota.specs.messages.diagnostics import Diagnostic, setting
from flota.specs.messages.error_reasons import Reason
from flota.specs.networks.network_options import (
    ENCRYPTED_OPTION,
    FALSE,
    IPVLAN,
    IPVLAN_FLAG_OPTION,
    IPVLAN_FLAGS,
    IPVLAN_MODE_OPTION,
    IPVLAN_MODES,
    MACVLAN,
    MACVLAN_MODE_OPTION,
    MACVLAN_MODES,
    MTU_OPTION,
    PARENT_OPTION,
    PREDEFINED,
    TRUE,
    is_in_lan,
)
from flota.specs.rules.names import check_annotations, check_network_name
from flota.v1.specs_pb2 import NetworkSpec
from flota.v1.types_pb2 import IpamConfig

# The minimum is IPv4's (RFC 791), and the maximum allows for jumbo frames.
_MTU_RANGE = range(68, 65536)
# Longer prefixes leave too few addresses for a gateway and some tasks. Shorter ones are surely a mistake.
_PREFIX_LENGTHS = {4: range(8, 30), 6: range(16, 125)}

# For the drivers that attach to the LAN: each option and its allowed values. An empty tuple means a device name.
_LAN_OPTIONS: Mapping[str, Mapping[str, Collection[str]]] = {
    MACVLAN: {PARENT_OPTION: (), MACVLAN_MODE_OPTION: MACVLAN_MODES},
    IPVLAN: {PARENT_OPTION: (), IPVLAN_MODE_OPTION: IPVLAN_MODES, IPVLAN_FLAG_OPTION: IPVLAN_FLAGS},
}
# The device names that the kernel accepts (dev_valid_name).
_DEVICE = re.compile(r"(?!\.{1,2}$)[^\s/:]{1,15}")

type Subnet = ipaddress.IPv4Network | ipaddress.IPv6Network
type Address = ipaddress.IPv4Address | ipaddress.IPv6Address


def check_network(spec: NetworkSpec) -> None:
    """Validate a network spec on its own, without comparing it with other networks."""
    with within("annotations", "name"):
        check_network_name(spec.annotations.name)
    if spec.annotations.name in PREDEFINED:
        raise SpecError.of(
            "annotations.name", "network name", spec.annotations.name, "that name is predefined on every node"
        )
    check_annotations(spec.annotations)
    for option in spec.ipam_options:
        allowed = "is not supported: the managers' allocator has no options"
        raise NotSupported("ipam_options", f"IPAM option {option!r} {allowed}", option, f"it {allowed}")
    driver = spec.driver.name
    if driver not in ("", "overlay", *_LAN_OPTIONS):
        allowed = "is not supported: only overlay, macvlan and ipvlan are"
        raise NotSupported("driver.name", f"network driver {driver!r} {allowed}", driver, f"it {allowed}")
    for option, value in spec.driver.options.items():
        with within("driver", "options", option):
            if option in _LAN_OPTIONS.get(driver, ()):
                _check_lan_option(driver, option, value)
            else:
                _check_option(option, value, driver)
    if not spec.ipv6_enabled:
        for index, config in enumerate(spec.ipam):
            if ":" in config.subnet:
                raise SpecError.of(
                    ("ipam", index, "subnet"),
                    "subnet",
                    config.subnet,
                    "it is for networks with " + setting("IPv6 (--ipv6)", "enable_ipv6") + " only",
                )
    if spec.ingress:
        for field, asked in (("internal", spec.internal), ("attachable", spec.attachable)):
            if asked:
                raise SpecError(field, f"the ingress network cannot be {field}: published ports are reached through it")
    check_each("ipam", spec.ipam, check_ipam)
    _check_apart([config.subnet for config in spec.ipam if config.subnet])
    if is_in_lan(spec):
        _check_lan(spec)


def _check_lan(spec: NetworkSpec) -> None:
    """Validate the additional rules of a macvlan or ipvlan network."""
    what = f"{'an' if spec.driver.name == IPVLAN else 'a'} {spec.driver.name} network"
    if PARENT_OPTION not in spec.driver.options:
        raise SpecError(
            "driver.options",
            f"{what} needs the option {PARENT_OPTION}: the nodes' device in the LAN, such as eth0",
        )
    for field, asked in (("ingress", spec.ingress), ("internal", spec.internal)):
        if asked:
            raise SpecError(field, f"{what} cannot be {field}: it is the LAN itself")
    given = {6 if ":" in config.subnet else 4 for config in spec.ipam if config.subnet}
    for version in (4, 6) if spec.ipv6_enabled else (4,):
        if version not in given:
            raise SpecError("ipam", f"{what} needs the LAN's own IPv{version} subnet")


def _check_lan_option(driver: str, option: str, value: str) -> None:
    known = _LAN_OPTIONS[driver][option]
    if known and value not in known:
        allowed = f"{', '.join(sorted(known))} are allowed" if len(known) > 1 else f"only {min(known)} is supported"
        raise SpecError.of("", f"network option {option}", value, allowed)
    if not known and (value == "lo" or not _DEVICE.fullmatch(value)):
        raise SpecError.of(
            "", f"network option {option}", value, "the name of a network device is needed, such as eth0"
        )


def _check_option(option: str, value: str, driver: str) -> None:
    if option == ENCRYPTED_OPTION and driver not in _LAN_OPTIONS:
        if value.lower() not in (*TRUE, *FALSE):
            raise SpecError.of("", f"network option {option}", value, "no value, true or false is needed")
    elif option != MTU_OPTION:
        if option.startswith("com.docker."):
            # Docker's drivers also ignore each other's options. Any other name may be a mistyped `encrypted`.
            return
        known = [MTU_OPTION, *_LAN_OPTIONS.get(driver, (ENCRYPTED_OPTION,))]
        allowed = f"is not supported: only {', '.join(known[:-1])} and {known[-1]} are"
        raise NotSupported("", f"network option {option!r} {allowed}", option, f"it {allowed}")
    elif not value.isascii() or not value.isdigit() or int(value) not in _MTU_RANGE:
        raise SpecError.of("", f"network option {option}", value, "a number from 68 to 65535 is needed")


def check_ipam(config: IpamConfig) -> None:
    """One subnet, with its gateway, range and reserved addresses."""
    if not config.subnet:
        for name, field, value in (("range", "IP range", config.range), ("gateway", "gateway", config.gateway)):
            if value:
                raise SpecError.of(name, field, value, "a subnet is needed, too")
        if config.reserved:
            raise SpecError("reserved", "reserved addresses are given without a subnet")
        return
    subnet = parse_subnet(config.subnet)
    if config.range:
        try:
            part = ipaddress.ip_network(config.range)
        except ValueError:
            raise SpecError.of("range", "IP range", config.range, "a network like 10.1.2.0/25 is needed") from None
        if part.version != subnet.version or not part.subnet_of(subnet):  # type: ignore[arg-type]
            raise SpecError.of("range", "IP range", config.range, f"it must lie within the subnet {subnet}")
    addresses: dict[Address, str] = {}
    named: list[tuple[Path, str, str]] = [(("gateway",), "gateway", config.gateway)] if config.gateway else []
    named += [(("reserved", name), f"reserved address {name}", text) for name, text in config.reserved.items()]
    for path, field, text in named:
        address = _host_of(subnet, path, field, text)
        if address in addresses:
            raise SpecError.of(path, field, text, f"it is the {addresses[address]} already")
        addresses[address] = field


def parse_subnet(text: str) -> Subnet:
    """Parse a subnet from user input. Raises SpecError."""
    try:
        subnet = ipaddress.ip_network(text)
    except ValueError:
        hint = _meant(text)
        raise SpecError.of("subnet", "subnet", text, f"a network like 10.1.2.0/24 is needed{hint}") from None
    lengths = _PREFIX_LENGTHS[subnet.version]
    if subnet.prefixlen not in lengths:
        allowed = f"a prefix length of {lengths.start} to {lengths.stop - 1} is allowed"
        code = Reason.NO_PREFIX_LENGTH if subnet.version == 4 and "/" not in text else ""
        raise SpecError.of("subnet", "subnet", text, Diagnostic(allowed, code, {"address": text}))
    if subnet.is_multicast or subnet.is_loopback or subnet.is_link_local or subnet.is_unspecified:
        raise SpecError.of("subnet", "subnet", text, "multicast, loopback and link-local addresses cannot be used")
    return subnet


def _meant(text: str) -> str:
    try:
        return f"; {ipaddress.ip_network(text, strict=False)} perhaps?" if "/" in text else ""
    except ValueError:
        return ""


def _host_of(subnet: Subnet, path: Path, field: str, text: str) -> Address:
    try:
        address = ipaddress.ip_address(text)
    except ValueError:
        raise SpecError.of(path, field, text, f"an IPv{subnet.version} address is needed") from None
    if address not in subnet or address in (subnet.network_address, subnet.broadcast_address):
        raise SpecError.of(path, field, text, f"an address of a host in {subnet} is needed")
    return address


def _check_apart(subnets: list[str]) -> None:
    parsed = [ipaddress.ip_network(subnet) for subnet in subnets]
    for position, one in enumerate(parsed):
        for other in parsed[:position]:
            if one.overlaps(other):
                raise SpecError.of("ipam", "subnet", str(one), f"it overlaps {other}, which is given as well")
