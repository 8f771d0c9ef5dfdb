"""Validation of the cluster's spec."""

import re
from collections.abc import Sequence
from ipaddress import ip_interface

from flota.specs import constraints
from flota.specs.access.dashboard import check_dashboard
from flota.specs.errors import SpecError, check_each, within
from flota.specs.messages.enum_names import check_word
from flota.specs.routing.dns_providers import DNS_PROVIDERS
from flota.specs.rules.images import check_insecure_registry, check_mirror, check_registry
from flota.specs.rules.names import check_annotations, check_duration, check_lost_after
from flota.specs.rules.routes import HOST, MAX_HOST, check_networks
from flota.specs.rules.task import check_log_driver, unknown_keys
from flota.v1.reboots_pb2 import RebootWindow
from flota.v1.specs_pb2 import AcmeConfig, ClusterSpec
from flota.v1.types_pb2 import NodeTunnels, OnLoss, Placement, PlacementStrategy, RebalancePolicy

# SwarmKit's minimum certificate lifetime. Renewal happens between half and four fifths of the lifetime.
MIN_CERTIFICATE_SECONDS = 3600
MIN_HEARTBEAT_SECONDS = 0.1
MAX_HEARTBEAT_SECONDS = 3600.0
# The longest read lease in seconds. manager/raft/interface.py explains the limit.
MAX_LEASE = 0.5
MAX_PORTS = 65535
MAX_REGISTRIES = 100
# The maximum size of a public key in bytes. A 4096-bit RSA key has 800.
LARGEST_KEY = 8192
MAX_FLOATING_ADDRESSES = 100
MAX_WINDOW_SECONDS = 7 * 86400

# The lowest rate limit for volume moves, in bytes per second.
SLOWEST_MOVE = 64 << 10
# The minimum size of the log archive, in bytes. Without a minimum, a forgotten unit (500 for 500m) would empty the
# archives of all nodes.
MIN_LOG_SPACE = 1 << 20


def check_policies(spec: ClusterSpec) -> None:
    """Validate the cluster-wide defaults for services. Raises SpecError."""
    check_word("strategy", "placement strategy", spec.strategy, PlacementStrategy)
    check_word("rebalance", "rebalance policy", spec.rebalance, RebalancePolicy)
    check_lost_after(spec.lost_after)


def check_cluster_spec(spec: ClusterSpec) -> None:
    """Raises SpecError."""
    check_policies(spec)
    if spec.node_tunnels:
        check_word("node_tunnels", "node tunnels", spec.node_tunnels, NodeTunnels)
    if spec.volume_on_loss:
        check_word("volume_on_loss", "volume on-loss", spec.volume_on_loss, OnLoss)
        if spec.volume_on_loss == OnLoss.ON_LOSS_COPY:
            allowed = "wait or empty is allowed; copy is for a mount that has copies"
            raise SpecError.of("volume_on_loss", "volume on-loss", "copy", allowed)
    if 0 < spec.volume_move_rate < SLOWEST_MOVE:
        allowed = "0 for no limit, or at least 64k is allowed"
        raise SpecError.of("volume_move_rate", "limit for moves of volumes", spec.volume_move_rate, allowed)
    check_duration("log_retention", "log retention", spec.log_retention)
    if 0 < spec.log_space < MIN_LOG_SPACE:
        raise SpecError.of("log_space", "log space", spec.log_space, "0 for no archive, or at least 1m is allowed")
    check_annotations(spec.annotations)
    with within("acme"):
        _check_acme(spec.acme)
    if spec.HasField("reboot_window"):
        with within("reboot_window"):
            _check_reboot_window(spec.reboot_window)
    _check_floating_addresses(spec.floating_addresses)
    check_each("internal_domains", spec.internal_domains, _check_internal_domain)
    check_networks("trusted_proxies", "trusted proxy", spec.trusted_proxies)
    check_each("front_door_constraints", spec.front_door_constraints, _check_proxy_constraint)
    if spec.HasField("default_log_driver"):
        with within("default_log_driver"):
            check_log_driver(spec.default_log_driver)
    if spec.dashboard.port > MAX_PORTS:
        port = str(spec.dashboard.port)
        raise SpecError.of("dashboard.port", "dashboard port", port, f"allowed is 1 to {MAX_PORTS}")
    with within("dashboard"):
        check_dashboard(spec.dashboard)
    for field, registries, check in (
        ("allowed_registries", spec.allowed_registries, check_registry),
        ("registry_mirrors", spec.registry_mirrors, check_mirror),
        ("insecure_registries", spec.insecure_registries, check_insecure_registry),
    ):
        if len(registries) > MAX_REGISTRIES:
            raise SpecError.of(field, "number of registries", len(registries), f"at most {MAX_REGISTRIES} are allowed")
        check_each(field, registries, check)
    if (count := len(spec.required_signatures)) > MAX_REGISTRIES:
        raise SpecError.of("required_signatures", "number of keys", count, f"at most {MAX_REGISTRIES} are allowed")
    for one in spec.required_signatures:
        check_registry(one.registry)
        if len(one.public_key) > LARGEST_KEY:
            raise SpecError.of("required_signatures", "size of a key", len(one.public_key), f"at most {LARGEST_KEY}")
    heartbeat, expiry = spec.dispatcher.heartbeat_period, spec.ca.node_cert_expiry
    check_duration("dispatcher.heartbeat_period", "dispatcher heartbeat", heartbeat)
    check_duration("ca.node_cert_expiry", "certificate expiry", expiry)
    check_duration("raft.read_lease", "read lease", spec.raft.read_lease)
    if (lease := spec.raft.read_lease.ToNanoseconds() / 1e9) > MAX_LEASE:
        raise SpecError.of("raft.read_lease", "read lease", f"{lease:g}s", f"allowed is 0 (off) to {MAX_LEASE:g}s")
    if spec.dispatcher.HasField("heartbeat_period"):
        length = heartbeat.seconds + heartbeat.nanos / 1e9
        if not MIN_HEARTBEAT_SECONDS <= length <= MAX_HEARTBEAT_SECONDS:
            raise SpecError.of(
                "dispatcher.heartbeat_period", "dispatcher heartbeat", f"{length:g}s", "allowed is 100 ms to 1 hour"
            )
    if spec.ca.HasField("node_cert_expiry") and expiry.seconds < MIN_CERTIFICATE_SECONDS:
        raise SpecError.of(
            "ca.node_cert_expiry", "certificate expiry", f"{expiry.seconds}s", "at least 1 hour is needed"
        )


def _check_acme(acme: AcmeConfig) -> None:
    if acme.email and not re.fullmatch(r"[\x21-\x7e]{1,64}@[A-Za-z0-9.-]{1,253}", acme.email):
        raise SpecError.of("email", "ACME e-mail address", acme.email, "an address such as ops@example.com is needed")
    if acme.server and not re.fullmatch(r"https://[\x21-\x7e]{1,2000}", acme.server):
        allowed = "the URL of its directory is needed, which begins with https://"
        raise SpecError.of("server", "ACME server", acme.server, allowed)
    if acme.server_root and "-----BEGIN CERTIFICATE-----" not in acme.server_root:
        raise SpecError("server_root", "the root of the ACME server is no certificate in PEM")
    if acme.dns_command and not re.fullmatch(r"/[\x21-\x7e]{1,1000}", acme.dns_command):
        allowed = "the path of a program on all managers is needed, such as /usr/local/bin/dns-01"
        raise SpecError.of("dns_command", "DNS command", acme.dns_command, allowed)
    if acme.dns_provider and acme.dns_provider not in DNS_PROVIDERS:
        allowed = f"allowed are {', '.join(DNS_PROVIDERS)}; ddns is RFC 2136"
        raise SpecError.of("dns_provider", "DNS provider", acme.dns_provider, allowed)
    if acme.dns_provider and acme.dns_command:
        text = "a swarm has a DNS provider or a DNS command: add --acme-dns-command '' or --acme-dns-provider ''"
        raise SpecError("dns_provider", text)
    for path, field, name in (("eab_secret", "EAB secret", acme.eab_secret), ("profile", "ACME profile", acme.profile)):
        if not re.fullmatch(r"[A-Za-z0-9_.-]{0,255}", name):
            raise SpecError.of(path, field, name, "a name of letters, digits, '_', '.' and '-' is needed")


def _check_reboot_window(window: RebootWindow) -> None:
    # Imported lazily: most commands need neither cronsim nor the time zones.
    from flota.specs.services.cron import check_cron

    if not window.cron:
        raise SpecError("cron", "--reboot-for needs a --reboot-window, such as '0 3 * * 0'")
    check_cron(window.cron, "")
    check_duration("duration", "length of the maintenance window", window.duration)
    if window.HasField("duration") and not 60 <= window.duration.seconds <= MAX_WINDOW_SECONDS:
        length = f"{window.duration.seconds}s"
        raise SpecError.of("duration", "length of the maintenance window", length, "allowed is 1m to 168h")


def _check_internal_domain(domain: str) -> None:
    if domain.startswith("*") or len(domain) > MAX_HOST or not HOST.fullmatch(domain):
        allowed = "a domain such as corp.example.com or lan is needed, in small letters"
        raise SpecError.of("", "internal domain", domain, allowed)


def _check_proxy_constraint(expression: str) -> None:
    """Validate a constraint on the reverse proxy's nodes. Service affinities are not allowed."""
    key = constraints.parse(expression).key
    if key.lower().startswith("service.") or unknown_keys(Placement(constraints=[expression])):
        allowed = "a key of nodes is needed, such as node.labels.edge or node.role"
        raise SpecError.of("", "reverse proxy constraint", expression, allowed)


def _check_floating_addresses(addresses: Sequence[str]) -> None:
    field, what = "floating_addresses", "floating address"
    if len(addresses) > MAX_FLOATING_ADDRESSES:
        raise SpecError.of(
            field, "number of floating addresses", str(len(addresses)), f"at most {MAX_FLOATING_ADDRESSES}"
        )
    seen = set()
    for address in addresses:
        try:
            parsed = ip_interface(address)
        except ValueError:
            parsed = None
        if parsed is None or "/" not in address or "%" in address:
            raise SpecError.of(field, what, address, "an address with prefix length is needed, such as 10.0.0.9/24")
        network, ip = parsed.network, parsed.ip
        ends = (network.network_address, network.broadcast_address) if network.num_addresses > 2 else ()
        if ip in ends or ip.is_multicast or ip.is_loopback or ip.is_link_local or ip.is_unspecified:
            raise SpecError.of(field, what, address, "the address of a machine in your network is needed")
        if ip in seen:
            raise SpecError.of(field, what, address, "it is given twice")
        seen.add(ip)
