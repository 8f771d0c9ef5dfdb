"""Removes or corrects the values that Docker Swarm accepts although they cannot take effect as written.

This applies to input that was written for Docker: Compose files, and requests to Docker's API.
"""

import ipaddress
import posixpath
import stat
from collections.abc import Callable, Iterator, Mapping, MutableSequence
from contextlib import suppress
from typing import NamedTuple

from flota.specs.errors import did_you_mean
from flota.specs.findings import Finding
from flota.specs.limits import MAX_SIGNAL
from flota.specs.messages.diagnostics import Wording, setting
from flota.specs.networks.network_options import ENCRYPTED_OPTION, FALSE, MTU_OPTION, TRUE
from flota.specs.rules.names import is_address
from flota.specs.services.replicas import max_replicas
from flota.specs.services.secret_variables import SECRETS_DIRECTORY
from flota.v1.specs_pb2 import ContainerSpec, NetworkSpec, ServiceSpec
from flota.v1.types_pb2 import FileTarget


def _removed[T](items: MutableSequence[T], is_ineffective: Callable[[T], bool]) -> list[T]:
    indices = [index for index, item in enumerate(items) if is_ineffective(item)]
    return [items.pop(index) for index in reversed(indices)][::-1]


def _overridden[T](items: MutableSequence[T], key: Callable[[T], str]) -> list[T]:
    """Remove and return the items that have the key of a later one."""
    last = {key(item): index for index, item in enumerate(items)}
    return [items.pop(index) for index in reversed(range(len(items))) if last[key(items[index])] != index]


class Dropped(NamedTuple):
    """A value that has been removed from a spec."""

    # Its key in a Compose file.
    key: str
    what: str
    reason: Wording
    # Whether a later value takes its place, as in Docker. Otherwise the value is invalid.
    is_overridden: bool = False

    @property
    def warning(self) -> Finding:
        return Finding(f"{self.what} is ignored, because " + self.reason, key=self.key)


def clean_service(spec: ServiceSpec) -> list[Finding]:
    """Change the spec in place. Return a warning, with its Compose key, for each value that is dropped."""
    return [dropped.warning for dropped in drop_ineffective(spec)]


def drop_ineffective(spec: ServiceSpec) -> list[Dropped]:
    """Like `clean_service`, but return the values."""
    dropped = list(_clean_container(spec.task.container))
    for labels in (spec.annotations.labels, spec.task.container.labels):
        if labels.get("") == "":
            del labels[""]
    for port in _removed(spec.endpoint.ports, lambda port: not port.target_port):
        dropped.append(Dropped("ports", f"port {port.published_port}", "it has no target"))
    has_one_task = spec.HasField("replicated") and max_replicas(spec) <= 1
    for attachment in spec.task.networks:
        _removed(attachment.aliases, lambda alias: not alias)
        for address in _removed(attachment.addresses, lambda _: not has_one_task):
            reason = "only a service with a single replica has a fixed address"
            dropped.append(Dropped("networks.ipv4_address", address, reason))
    return dropped


def _clean_container(container: ContainerSpec) -> Iterator[Dropped]:
    for server in _removed(container.dns.nameservers, lambda server: not is_address(server)):
        if not container.dns.ByteSize():
            container.ClearField("dns")
        yield Dropped("dns", f"DNS server {server!r}", "it is no IP address")
    for line in _removed(container.hosts, lambda line: len(line.split()) < 2):
        yield Dropped("extra_hosts", f"host {line.strip()!r}", "it needs both an address and a name")
    if container.stop_signal.isdecimal() and float(container.stop_signal) > MAX_SIGNAL:
        yield Dropped("stop_signal", f"stop signal {container.stop_signal}", f"the last signal is {MAX_SIGNAL}")
        container.stop_signal = ""
    for ulimit in container.ulimits:
        # Docker casts limits to unsigned numbers, so every negative one is beyond reach.
        ulimit.name, ulimit.soft, ulimit.hard = ulimit.name.lower(), max(ulimit.soft, -1), max(ulimit.hard, -1)
    for ulimit in _overridden(container.ulimits, lambda ulimit: ulimit.name):
        what = f"ulimit {ulimit.name}={ulimit.soft}:{ulimit.hard}"
        yield Dropped("ulimits", what, "a later one has the same name", is_overridden=True)
    for device in _overridden(container.devices, lambda device: device.target or device.source):
        yield Dropped("devices", f"device {device.source}", "a later one has the same target", is_overridden=True)
    for secret in container.secrets:
        _clean_file(secret.file, SECRETS_DIRECTORY)
    for config in container.configs:
        _clean_file(config.file, "/")


def _clean_file(file: FileTarget, directory: str) -> None:
    if file.name.endswith("/") or ".." in file.name.split("/"):
        file.name = posixpath.normpath(posixpath.join(directory, file.name))
    if file.mode != stat.S_IMODE(file.mode):
        file.mode &= 0o777


def mistyped_encryption(options: Mapping[str, str]) -> list[str]:
    """Return the options of an overlay network that resemble `encrypted`, if it does not have that option itself."""
    if ENCRYPTED_OPTION in options:
        return []
    switched_on = (option for option, value in options.items() if value.lower() not in FALSE)
    return sorted(one for one in switched_on if did_you_mean(one.rpartition(".")[2].lower(), [ENCRYPTED_OPTION]))


def clean_overlay(spec: NetworkSpec) -> list[Finding]:
    """Like `clean_service`, for an overlay network."""
    findings = []
    options, known = spec.driver.options, (ENCRYPTED_OPTION, MTU_OPTION)
    for option, value in sorted(options.items()):
        if option not in known or (option, value) == (MTU_OPTION, "0"):
            del options[option]
            hint = "" if option in known else did_you_mean(option, known)
            findings.append(Finding(f"{option}={value} is ignored{hint}", key="driver_opts"))
        elif option == ENCRYPTED_OPTION and value.lower() not in (*TRUE, *FALSE):
            options[option] = ""
    for config in _removed(spec.ipam, lambda config: ":" in config.subnet and not spec.ipv6_enabled):
        reason = "IPv6 is not enabled (enable_ipv6: true" + setting(", or --ipv6") + ")"
        findings.append(Dropped("ipam", config.subnet, reason).warning)
    for config in spec.ipam:
        with suppress(ValueError):
            written = ipaddress.ip_interface(config.subnet)
            if written.ip != written.network.network_address:
                config.subnet = str(written.network)
    return findings
