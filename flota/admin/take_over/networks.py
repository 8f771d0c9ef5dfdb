"""Decides what becomes of the project's networks. Pure.

An external network that flota lacks is created like Docker's. Where that needs the user's choice, the plan refuses.
"""

import ipaddress
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from flota.admin.take_over.containers import PROJECT
from flota.admin.take_over.facts import Facts, key_of
from flota.specs.access.ownership import STACK
from flota.specs.errors import SpecError
from flota.specs.messages.command_lines import shell_words
from flota.specs.networks.network_options import ENCRYPTED_OPTION, IPVLAN, MACVLAN, MTU_OPTION, PREDEFINED, is_in_lan
from flota.specs.rules.network import check_network
from flota.v1.specs_pb2 import NetworkSpec
from flota.v1.types_pb2 import Annotations

_KEPT_OPTIONS = (MTU_OPTION, ENCRYPTED_OPTION)
# The options of a bridge that restrict traffic, each with the values that do not. An overlay network has none of them.
_RESTRICTIONS = {
    "com.docker.network.bridge.enable_icc": ("true", "1"),
    "com.docker.network.bridge.enable_ip_masquerade": ("true", "1"),
    "com.docker.network.bridge.host_binding_ipv4": ("0.0.0.0",),
    "com.docker.network.bridge.gateway_mode_ipv4": ("nat",),
    "com.docker.network.bridge.gateway_mode_ipv6": ("nat",),
}


@dataclass
class Networks:
    # By name: the external networks that the take-over creates.
    created: dict[str, NetworkSpec] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)
    refusals: list[str] = field(default_factory=list)


def match_networks(facts: Facts) -> Networks:
    result = Networks()
    external = [name for kind, name in facts.stack.external if kind == "network" and name not in PREDEFINED]
    for name in external:
        if name in facts.flota_networks:
            continue
        described = facts.docker_networks.get(name)
        spec = _spec_of(described) if described else NetworkSpec(annotations=Annotations(name=name))
        if described and (reason := _why_not_created(described, spec)):
            result.refusals.append(f"network {name} {reason}: {create_command(spec)}")
        else:
            result.created[name] = spec
    declared = {spec.annotations.name: spec for spec in facts.stack.networks}
    future = {**declared, **facts.flota_networks, **result.created}
    for name, described in facts.docker_networks.items():
        if name in future:
            result.warnings += _differences(_spec_of(described), future[name], with_subnets=name in external)
    result.refusals += _of_fixed_addresses(facts, {name: future[name] for name in external if name in future})
    return result


def create_command(spec: NetworkSpec) -> str:
    words = ["flota", "network", "create"]
    words += ["--driver", spec.driver.name] if is_in_lan(spec) else []
    words += ["--internal"] if spec.internal else []
    words += ["--ipv6"] if spec.ipv6_enabled else []
    for config in spec.ipam:
        for flag, value in (("--subnet", config.subnet), ("--gateway", config.gateway), ("--ip-range", config.range)):
            words += [flag, value] if value else []
    reserved = {name: address for config in spec.ipam for name, address in config.reserved.items()}
    for flag, pairs in (
        ("--aux-address", reserved),
        ("--opt", spec.driver.options),
        ("--label", spec.annotations.labels),
    ):
        for name, value in sorted(pairs.items()):
            words += [flag, f"{name}={value}"]
    return shell_words(*words, spec.annotations.name)


def summary(spec: NetworkSpec) -> str:
    """Return what a network is, such as "an internal overlay network with 10.1.0.0/24"."""
    subnets = f" with {_subnets(spec)}" if spec.ipam else ""
    return f"an {'internal ' if spec.internal else ''}overlay network{subnets}"


def _spec_of(described: Mapping[str, Any]) -> NetworkSpec:
    """Convert the response of `GET /networks/NAME` to the nearest network that flota has."""
    spec = NetworkSpec(
        annotations=Annotations(name=described["Name"]),
        internal=described["Internal"],
        ipv6_enabled=described["EnableIPv6"],
    )
    # The project that defines the network must be able to follow as a stack.
    if owner := (described.get("Labels") or {}).get(PROJECT):
        spec.annotations.labels[STACK] = owner
    options = described.get("Options") or {}
    if described["Driver"] in (MACVLAN, IPVLAN):
        spec.driver.name = described["Driver"]
        spec.driver.options.update(options)
    elif kept := {name: options[name] for name in _KEPT_OPTIONS if name in options}:
        spec.driver.options.update(kept)
    for config in described["IPAM"].get("Config") or ():
        spec.ipam.add(
            subnet=config.get("Subnet"),
            range=config.get("IPRange"),
            # Some releases of Docker append the prefix length to an IPv6 gateway.
            gateway=config.get("Gateway", "").partition("/")[0],
            reserved=config.get("AuxiliaryAddresses"),
        )
    return spec


def _why_not_created(described: Mapping[str, Any], spec: NetworkSpec) -> str:
    """Return the reason with the words that lead to the command, or "" if the network can be created as it is."""
    driver = described["Driver"]
    if is_in_lan(spec):
        return (
            f"has the driver {driver}, and flota does not know which addresses of that LAN are in use. "
            "Create it, with an --ip-range that Docker's remaining containers do not use"
        )
    if driver not in ("bridge", "overlay"):
        return f"has the driver {driver}, which flota lacks. To use an overlay network instead"
    for name, value in (described.get("Options") or {}).items():
        if name in _RESTRICTIONS and value.lower() not in _RESTRICTIONS[name]:
            return f"has the option {name}={value}, which flota lacks. To use an overlay network without it"
    try:
        check_network(spec)
    except SpecError as error:
        return f"cannot be created as it is in Docker ({error}). Correct this command, and run it"
    return ""


def _subnets(spec: NetworkSpec) -> str:
    return ", ".join(sorted(config.subnet for config in spec.ipam))


def _differences(old: NetworkSpec, new: NetworkSpec, *, with_subnets: bool) -> Iterator[str]:
    name = old.annotations.name
    old_driver = old.driver.name or "bridge"
    new_driver = new.driver.name or "overlay"
    if (is_in_lan(old) or is_in_lan(new)) and old_driver != new_driver:
        yield f"network {name}: the driver is {old_driver} in Docker, but {new_driver} in flota"
    if old.internal != new.internal:
        yield f"network {name} is internal only in {'Docker' if old.internal else 'flota'}"
    common = {config.subnet for config in new.ipam} & {config.subnet for config in old.ipam}
    if with_subnets and old.ipam and not common:
        yield f"network {name}: the subnet is {_subnets(old)} in Docker, but {_subnets(new)} in flota"


def _of_fixed_addresses(facts: Facts, networks: Mapping[str, NetworkSpec]) -> Iterator[str]:
    """Yield a refusal for each address on an external network that no task could get."""
    for spec in facts.stack.services:
        for attachment in spec.task.networks:
            if (network := networks.get(attachment.target)) is None:
                continue
            for text in attachment.addresses:
                address = ipaddress.ip_interface(text).ip
                subject = f"service {key_of(spec, facts.stack)}: the address {address} on network {attachment.target}"
                holder = facts.flota_addresses.get((attachment.target, str(address)), spec.annotations.name)
                if not any(address in ipaddress.ip_network(config.subnet) for config in network.ipam):
                    yield (
                        f"{subject} is outside flota's subnet ({_subnets(network) or 'none is chosen'}): "
                        "remove ipv4_address, or create the network with a --subnet that contains it"
                    )
                elif holder != spec.annotations.name:
                    yield f"{subject} is in use by {holder} in flota: choose another ipv4_address"
