"""Validation of a service's spec: mode, updates, endpoint.

Semantics: SwarmKit's manager/controlapi/service.go.
"""

import ipaddress
import math
import re
from collections.abc import Iterable, Sequence
from typing import Any

from flota.specs.defaults import UNKNOWN_MODE, mode_of
from flota.specs.errors import BadValue, NotSupported, SpecError, within
from flota.specs.limits import MAX_TASKS
from flota.specs.messages.enum_names import check_word, word
from flota.specs.networks.network_options import STABLE_ADDRESS_OPTION, keeps_address
from flota.specs.networks.policy import MAX_ENTRIES, check_allow_from
from flota.specs.networks.port_ranges import PortRange, has_repeated_port, port_ranges
from flota.specs.rules.hooks import check_hooks
from flota.specs.rules.names import (
    check_annotations,
    check_duration,
    check_lost_after,
    check_object_name,
    check_service_name,
    check_unique,
)
from flota.specs.rules.rollout import check_autoscale, check_canary, check_follow_image, check_release
from flota.specs.rules.routes import check_routes
from flota.specs.rules.schedules import check_schedule
from flota.specs.rules.task import check_task
from flota.specs.services.replicas import max_replicas
from flota.specs.settings.service import SERVICE_SETTINGS
from flota.specs.syntax.ports import ALLOW_FORM, is_client_network
from flota.specs.syntax.units import NANO, format_duration, nanoseconds_of
from flota.specs.syntax.wait_for_ports import declared_ports
from flota.specs.volumes.backup_rules import check_backups
from flota.specs.volumes.copy_rules import check_copied_volumes
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import Balance, Dependency, EndpointSpec, PortConfig, RebalancePolicy, UpdateConfig

# Names of network interfaces: the kernel allows at most 15 characters.
_INTERFACE = re.compile(r"[^\s/:]{1,15}")
_BOUNDED = [each for each in SERVICE_SETTINGS if each.allowed or len(each.choices) == 1]
_JOBS = ("replicated_job", "global_job")


def check_service(spec: ServiceSpec) -> None:
    """Validate a service spec, except for references (secrets, configs, networks), which need the store.

    Raises SpecError.
    """
    with within("annotations", "name"):
        check_service_name(spec.annotations.name)
    check_annotations(spec.annotations)
    with within("task"):
        check_task(spec.task)
    _check_settings(spec)
    check_mode(spec)
    check_copied_volumes(spec)
    for phase, config in (("update", spec.update), ("rollback", spec.rollback)):
        check_update(phase, config)
    with within("endpoint"):
        check_endpoint(spec.endpoint)
    check_word("balance", "balance", spec.balance, Balance)
    if spec.balance and spec.endpoint.mode == EndpointSpec.MODE_DNSRR:
        allowed = "in endpoint mode dnsrr clients choose by themselves; use vip"
        raise SpecError.of("balance", "balance", word(Balance, spec.balance), allowed)
    check_routes(spec)
    check_allow_from(spec)
    _check_sleep(spec)
    _check_wait_for_ports(spec)
    check_schedule(spec)
    check_release(spec)
    check_hooks(spec)
    check_autoscale(spec)
    check_canary(spec)
    check_follow_image(spec)
    _check_dependencies(spec)
    check_backups(spec)
    _check_rebalance(spec)
    check_lost_after(spec.lost_after)
    if spec.quorum:
        with within("quorum"):
            check_object_name("quorum", spec.quorum)


def _check_settings(spec: ServiceSpec) -> None:
    """Check that each numeric setting is within its bounds, and that each string setting is an allowed choice."""
    for setting in _BOUNDED:
        value: Any = getattr(*setting.place(spec))
        allowed = ""
        if setting.allowed and not setting.allowed[0] <= value <= setting.allowed[1]:
            allowed = "allowed is {} to {}".format(*setting.allowed)
        elif isinstance(value, str) and value not in ("", *setting.choices):
            allowed = f"only {setting.value} is allowed"
        if allowed:
            raise SpecError.of(setting.field, setting.title or setting.name.replace("_", " "), value, allowed)


def _check_dependencies(spec: ServiceSpec) -> None:
    """Check that dependencies are valid, unique service names. The services need not exist."""
    for index, dependency in enumerate(spec.depends_on):
        with within("depends_on", index):
            check_service_name(dependency.service)
            if dependency.service == spec.annotations.name:
                raise SpecError.of("", "dependency", dependency.service, "a service cannot depend on itself")
            check_word("condition", "dependency condition", dependency.condition, Dependency.Condition)
    check_unique("depends_on", "dependency", (dependency.service for dependency in spec.depends_on))


def _check_wait_for_ports(spec: ServiceSpec) -> None:
    try:
        ports = declared_ports(spec.wait_for_ports)
    except BadValue as error:
        raise SpecError.of("wait_for_ports", "wait for ports", spec.wait_for_ports, error.allowed) from None
    if ports and mode_of(spec) in _JOBS:
        raise SpecError.of("wait_for_ports", "wait for ports", spec.wait_for_ports, "a job waits for no port")


def _check_sleep(spec: ServiceSpec) -> None:
    """Validate `sleep_after`. Only requests through routes wake a service, so other clients would find no task."""
    if not spec.HasField("sleep_after"):
        return
    check_duration("sleep_after", "sleep after", spec.sleep_after)
    shown = format_duration(nanoseconds_of(spec.sleep_after))
    if spec.sleep_after.ToNanoseconds() < NANO:
        raise SpecError.of("sleep_after", "sleep after", shown, "at least 1s is needed")
    allowed = ""
    if mode_of(spec) != "replicated":
        allowed = "only replicated services can sleep"
    elif not spec.routes:
        allowed = "only a request through a route wakes a service, and it has none"
    elif spec.endpoint.ports:
        allowed = "published ports do not answer while it sleeps; only requests through routes wake it"
    if allowed:
        raise SpecError.of("sleep_after", "sleep after", shown, allowed)


def _check_rebalance(spec: ServiceSpec) -> None:
    policy = spec.rebalance
    check_word("rebalance", "rebalance policy", policy, RebalancePolicy)
    if policy > RebalancePolicy.REBALANCE_POLICY_OFF and mode_of(spec) != "replicated":
        shown = word(RebalancePolicy, policy)
        raise SpecError.of("rebalance", "rebalance policy", shown, "only replicated services are rebalanced")


def check_mode(spec: ServiceSpec) -> None:
    """The mode, and fields that only some modes allow."""
    mode = mode_of(spec)
    if mode == UNKNOWN_MODE:
        name = spec.annotations.name
        raise NotSupported("", f"service {name} has a mode that this manager's release does not know: upgrade flota")
    if mode == "replicated":
        _check_count("replicated.replicas", "replicas", spec.replicated.replicas)
    if mode == "replicated_job":
        _check_count("replicated_job.total_completions", "completions", spec.replicated_job.total_completions)
        _check_count("replicated_job.max_concurrent", "concurrent tasks", spec.replicated_job.max_concurrent)
    if mode in _JOBS and spec.HasField("update"):
        raise SpecError(
            "update",
            "a job has no update or rollback configuration: an update begins a new run of it",
        )
    one_task = mode == "replicated" and max_replicas(spec) <= 1
    for index, attachment in enumerate(spec.task.networks):
        if attachment.links:
            allowed = "links are for containers without a service: give the other service an alias"
            raise SpecError.of(("task", "networks", index, "links", 0), "link", attachment.links[0], allowed)
        if attachment.addresses and not one_task:
            raise SpecError.of(
                ("task", "networks", index, "addresses", 0), "network address", attachment.addresses[0],
                "only a service with a single replica can ask for one",
            )  # fmt: skip
        if keeps_address(attachment):
            _check_can_keep_address(spec, index)


def _check_can_keep_address(spec: ServiceSpec, index: int) -> None:
    """Validate a stable address: two tasks must never hold it at the same time."""
    if mode_of(spec) != "replicated":
        raise SpecError(
            ("task", "networks", index, "driver_options"),
            f"only replicated services can have the network option {STABLE_ADDRESS_OPTION}",
        )
    for phase, config in (("update", spec.update), ("rollback", spec.rollback)):
        if config.order == UpdateConfig.ORDER_START_FIRST:
            allowed = "a task that keeps its address needs stop-first: two cannot have it"
            raise SpecError.of(f"{phase}.order", f"{phase} order", "start-first", allowed)


def _check_count(path: str, field: str, count: int) -> None:
    if count > MAX_TASKS:
        raise SpecError.of(path, field, count, f"at most {MAX_TASKS:,} are allowed")


def check_update(phase: str, config: UpdateConfig) -> None:
    """The update config; `phase` is update or rollback."""
    check_duration(f"{phase}.delay", f"{phase} delay", config.delay)
    check_duration(f"{phase}.monitor", f"{phase} monitor", config.monitor)
    check_duration(f"{phase}.deadline", f"{phase} deadline", config.deadline)
    ratio = config.max_failure_ratio
    if math.isnan(ratio) or not 0 <= ratio <= 1:
        raise SpecError.of(f"{phase}.max_failure_ratio", f"{phase} max failure ratio", ratio, "allowed is 0 to 1")
    action = config.failure_action
    check_word(f"{phase}.failure_action", f"{phase} failure action", action, UpdateConfig.FailureAction)
    check_word(f"{phase}.order", f"{phase} order", config.order, UpdateConfig.Order)


def check_endpoint(endpoint: EndpointSpec) -> None:
    """Validate the endpoint mode, the ports and their combination."""
    check_word("mode", "endpoint mode", endpoint.mode, EndpointSpec.Mode)
    if not _are_valid_ranges(port_ranges(endpoint)):
        _check_ports(endpoint.ports)
    if endpoint.mode == EndpointSpec.MODE_DNSRR:
        for port in endpoint.ports:
            if port.publish_mode == PortConfig.PUBLISH_MODE_INGRESS:
                raise SpecError.of(
                    "ports", "published port", port.published_port or port.target_port,
                    "endpoint mode dnsrr has no address to publish in ingress mode; use mode=host or endpoint mode vip",
                )  # fmt: skip


def _are_valid_ranges(ranges: Sequence[PortRange]) -> bool:
    """Whether the ends of the ranges prove all ports valid. If not, `_check_ports` decides, and names the port."""
    if has_repeated_port(ranges) or any(ports.first.proxy_protocol for ports in ranges):
        return False
    try:
        _check_ports(ports.port(index) for ports in ranges for index in {0, ports.length - 1})
    except SpecError:
        return False
    return True


def _check_ports(ports: Iterable[PortConfig]) -> None:
    published: dict[tuple[int, int, int], list[PortConfig]] = {}
    whole: set[bytes] = set()
    proxied: dict[int, PortConfig] = {}
    for index, port in enumerate(ports):
        with within("ports", index):
            _check_port(port)
            if port.proxy_protocol:
                _check_beside(port, proxied.setdefault(port.target_port % 4096, port))
            text = port.SerializeToString(deterministic=True)
            same = published.setdefault((port.publish_mode, port.protocol, port.published_port), [])
            if text in whole or (port.published_port and not all(_is_dual_stack(port, other) for other in same)):
                raise SpecError.of("", "published port", _shown(port), "it is given twice")
            whole.add(text)
            same.append(port)


def _is_dual_stack(one: PortConfig, other: PortConfig) -> bool:
    """Whether the two are the same port on an IPv4 and an IPv6 address."""
    if not (one.host_address and other.host_address) or (":" in one.host_address) == (":" in other.host_address):
        return False
    return (one.target_port, one.proxy_protocol, one.allow) == (other.target_port, other.proxy_protocol, other.allow)


def _check_port(port: PortConfig) -> None:
    check_word("protocol", "port protocol", port.protocol, PortConfig.Protocol)
    check_word("publish_mode", "publish mode", port.publish_mode, PortConfig.PublishMode)
    if not 1 <= port.target_port <= 65535:
        raise SpecError.of("target_port", "target port", port.target_port, "allowed is 1 to 65535")
    if port.published_port > 65535:
        raise SpecError.of("published_port", "published port", port.published_port, "allowed is 0 (any) to 65535")
    if port.last_published_port:
        raise SpecError.of("last_published_port", "range of published ports", _shown(port), "a service needs one port")
    _check_host_address(port.host_address)
    if len(port.allow) > MAX_ENTRIES:
        raise SpecError.of("allow", "allowed networks", len(port.allow), f"at most {MAX_ENTRIES} are allowed")
    for network in port.allow:
        if not is_client_network(network):
            raise SpecError.of("allow", "allowed network", network[:200], ALLOW_FORM)
    if port.interface and port.host_address:
        raise SpecError.of(
            "interface", "interface", port.interface, "an address is given, too: only one of them is allowed"
        )
    if port.interface and not _INTERFACE.fullmatch(port.interface):
        raise SpecError.of("interface", "interface", port.interface, "a name such as eth1 is needed")
    check_word("proxy_protocol", "PROXY protocol", port.proxy_protocol, PortConfig.ProxyProtocol)
    if port.proxy_protocol and port.protocol != PortConfig.PROTOCOL_TCP:
        raise SpecError.of("proxy_protocol", "PROXY protocol of port", _shown(port), "it is for TCP")


def _check_host_address(text: str) -> None:
    """Check that the host address is empty, or is one IP address in canonical form."""
    try:
        good = not text or (str(address := ipaddress.ip_address(text)) == text and not address.is_unspecified)
    except ValueError:
        good = False
    if not good:
        allowed = "an address of nodes is needed, or nothing for all of them"
        raise SpecError.of("host_address", "host address", text, allowed)


def _check_beside(port: PortConfig, existing: PortConfig) -> None:
    """Check that two PROXY protocol ports can share a listener in the task (proxy_protocol.py).

    Ports share a listener if their target ports are equal modulo 4096.
    """
    if existing.target_port != port.target_port:
        allowed = "with PROXY protocol, two of a service must not differ by a multiple of 4096"
        raise SpecError.of("target_port", "target port", port.target_port, allowed)
    if existing.proxy_protocol != port.proxy_protocol:
        allowed = "with PROXY protocol, it has one version for all that publish it"
        raise SpecError.of("target_port", "target port", port.target_port, allowed)


def _shown(port: PortConfig) -> str:
    return f"{port.published_port or port.target_port}/{word(PortConfig.Protocol, port.protocol)}"
