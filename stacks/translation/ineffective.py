"""Removes or corrects the values that Docker Swarm accepts although they cannot take effect as written."""

import ipaddress
import posixpath
from collections.abc import Callable, MutableSequence
from contextlib import suppress
from typing import TypeVar

from flota.specs.errors import did_you_mean
from flota.specs.rules.names import is_address
from flota.specs.services.replicas import max_replicas
from flota.stacks.compose.tree import Map, Spot
from flota.stacks.compose.value_warnings import note
from flota.v1.network_options import ENCRYPTED_OPTION, FALSE, MTU_OPTION, TRUE
from flota.v1.specs_pb2 import NetworkSpec, ServiceSpec

T = TypeVar("T")


def _removed(items: MutableSequence[T], is_ineffective: Callable[[T], bool]) -> list[T]:
    indices = [index for index, item in enumerate(items) if is_ineffective(item)]
    return [items.pop(index) for index in reversed(indices)][::-1]


def clean_service(spec: ServiceSpec, service: Map, spot: Spot) -> None:
    """Change the translated spec in place, with a warning for each value that is dropped."""
    container = spec.task.container
    for server in _removed(container.dns.nameservers, lambda server: not is_address(server)):
        note(spot.of(service, "dns"), f"{server} is ignored, because it is no IP address")
    has_one_task = spec.HasField("replicated") and max_replicas(spec) <= 1
    for attachment in spec.task.networks:
        _removed(attachment.aliases, lambda alias: not alias)
        for address in _removed(attachment.addresses, lambda _: not has_one_task):
            text = f"{address} is ignored: only a service with a single replica has a fixed address"
            note(spot.of(service, "networks"), text)
    # The mounts of `tmpfs` follow those of `volumes`.
    targets = [posixpath.normpath(mount.target) for mount in container.mounts]
    for index in reversed(range(len(service.get("volumes", ())), len(targets))):
        if targets[index] in targets[:index]:
            del container.mounts[index]
            note(spot.of(service, "tmpfs"), f"{targets[index]} is ignored: another mount has the same target")


def clean_overlay(spec: NetworkSpec, entry: Map, spot: Spot) -> None:
    """Like `clean_service`, for an overlay network."""
    options, known = spec.driver.options, (ENCRYPTED_OPTION, MTU_OPTION)
    for option, value in sorted(options.items()):
        if option not in known or (option, value) == (MTU_OPTION, "0"):
            del options[option]
            hint = "" if option in known else did_you_mean(option, known)
            note(spot.of(entry, "driver_opts"), f"{option}={value} is ignored{hint}")
        elif option == ENCRYPTED_OPTION and value.lower() not in (*TRUE, *FALSE):
            options[option] = ""
    for config in _removed(spec.ipam, lambda config: ":" in config.subnet and not spec.ipv6_enabled):
        note(spot.of(entry, "ipam"), f"{config.subnet} is ignored", remedy="to use it, set enable_ipv6: true")
    for config in spec.ipam:
        with suppress(ValueError):
            written = ipaddress.ip_interface(config.subnet)
            if written.ip != written.network.network_address:
                config.subnet = str(written.network)
