"""Keeps the import names of released modules working after a move: a former name gives the very same module.

flota itself uses current names only.
"""

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType

# Former name → current name, both below `flota`.
MOVED = {
    "cli.convergence": "specs.convergence",
    "cli.image_pins": "client.image_pins",
    "cli.lookup": "client.lookup",
    "cli.output.human": "client.human",
    "cli.reconnect": "client.reconnect",
    "cli.registry_auth": "client.registry_auth",
    "cli.retry_update": "client.retry",
    "cli.service.hosts": "client.hosts",
    "cli.stack.checking": "client.stacks.direct",
    "cli.stack.dependencies": "client.stacks.reporting",
    "cli.stack.deploy_lock": "client.stacks.deploy_lock",
    "cli.stack.deploying": "client.stacks.actions",
    "cli.stack.fingerprint": "stacks.fingerprint",
    "cli.stack.history": "stacks.records",
    "cli.stack.inventory": "client.stacks.inventory",
    "cli.stack.objects": "stacks.changes",
    "cli.stack.removing": "client.stacks.removed_tasks",
    "cli.staleness": "client.staleness",
    "cli.waiting": "client.waiting",
    "dashboard.command": "cli.commands.dashboard",
    "gateway.translation.detaching": "specs.syntax.detach_keys",
    "gateway.translation.responses": "specs.docker_api.responses",
    "gateway.translation.shapes": "specs.docker_api.shapes",
    "gateway.translation.shown_spec": "specs.docker_api.shown_spec",
    "gateway.translation.values": "specs.docker_api.values",
    "manager.acme": "manager.controllers.acme",
    "manager.addresses": "manager.controllers.addresses",
    "manager.audit": "manager.access.audit",
    "manager.control.admission": "manager.operations.admission",
    "manager.control.claims": "manager.operations.claims",
    "manager.control.in_use": "manager.operations.in_use",
    "manager.control.lookup": "manager.operations.lookup",
    "manager.control.references": "manager.operations.references",
    "manager.control.registries": "manager.operations.registries",
    "manager.control.routes": "manager.operations.routes",
    "manager.control.rules": "manager.operations.rules",
    "manager.control.signatures": "manager.operations.signatures",
    "manager.features": "manager.controllers.features",
    "manager.role_manager": "manager.controllers.roles",
    "manager.service_metrics": "manager.metrics.services",
    "manager.silent_nodes": "manager.dispatcher.silent_nodes",
    "manager.sleeping": "manager.controllers.sleeping",
    "manager.swarm_metrics": "manager.metrics.docker_names",
    "manager.trust": "manager.access.trust",
    "manager.unjoined_nodes": "manager.controllers.unjoined_nodes",
    "manager.users": "manager.access.users",
    "overlay.announcements": "overlay.ingress.announcements",
    "overlay.balance": "overlay.load_balancing.rules",
    "overlay.balance_rules": "overlay.load_balancing.messages",
    "overlay.balancer": "overlay.load_balancing.loader",
    "overlay.checkup": "overlay.diagnostics.checkup",
    "overlay.conntrack": "overlay.kernel.conntrack",
    "overlay.encryption": "overlay.wireguard.encryption",
    "overlay.floating_addresses": "overlay.ingress.floating_addresses",
    "overlay.foreign_firewalls": "overlay.firewall.foreign_firewalls",
    "overlay.forwarding": "overlay.vxlan.forwarding",
    "overlay.growth": "overlay.load_balancing.growth",
    "overlay.libnftables": "overlay.kernel.libnftables",
    "overlay.links": "overlay.kernel.links",
    "overlay.names": "overlay.dns.names",
    "overlay.namespace_probe": "overlay.diagnostics.namespace_probe",
    "overlay.namespaces": "overlay.kernel.namespaces",
    "overlay.netlink": "overlay.kernel.netlink",
    "overlay.netlink_monitor": "overlay.kernel.netlink_monitor",
    "overlay.nf_tables": "overlay.kernel.nf_tables",
    "overlay.nft_messages": "overlay.kernel.nft_messages",
    "overlay.node_namespace": "overlay.firewall.node_namespace",
    "overlay.probes": "overlay.diagnostics.probes",
    "overlay.proxies": "overlay.ingress.proxies",
    "overlay.proxy_protocol": "overlay.ingress.proxy_protocol",
    "overlay.publish": "overlay.ingress.rules",
    "overlay.publisher": "overlay.ingress.loader",
    "overlay.router": "overlay.firewall.router",
    "overlay.rtnetlink": "overlay.kernel.rtnetlink",
    "overlay.segment": "overlay.vxlan.segment",
    "overlay.segments": "overlay.vxlan.segments",
    "overlay.sockets": "overlay.kernel.sockets",
    "overlay.spare_namespaces": "overlay.kernel.spare_namespaces",
    "overlay.sticky": "overlay.load_balancing.sticky",
    "overlay.underlay": "overlay.vxlan.underlay",
    "overlay.vxlan_entries": "overlay.vxlan.entries",
    "overlay.wireguard_go": "overlay.wireguard.wireguard_go",
    "overlay.wireguard_key_rotation": "overlay.wireguard.key_rotation",
    "overlay.wireguard_keys": "overlay.wireguard.keys",
    "rpc.accepting": "rpc.grpc_workarounds.accepting",
    "rpc.authentication": "rpc.auth.authentication",
    "rpc.background": "base.background",
    "rpc.callers": "rpc.auth.callers",
    "rpc.child": "base.child",
    "rpc.draining_loop": "rpc.grpc_workarounds.draining_loop",
    "rpc.ended_streams": "rpc.grpc_workarounds.ended_streams",
    "rpc.exposition": "base.exposition",
    "rpc.identity": "rpc.auth.identity",
    "rpc.key_requests": "rpc.auth.key_requests",
    "rpc.logging": "base.logging",
    "rpc.metric_aliases": "base.metric_aliases",
    "rpc.notifier": "base.notifier",
    "rpc.own_memory": "base.own_memory",
    "rpc.pipe": "base.pipe",
    "rpc.port_holders": "base.port_holders",
    "rpc.rights": "rpc.auth.rights",
    "rpc.silence": "base.silence",
    "rpc.small_files": "base.small_files",
    "rpc.socket_files": "base.socket_files",
    "rpc.stored": "base.stored",
    "rpc.threads": "base.threads",
    "rpc.tokens": "rpc.auth.tokens",
    "rpc.unlock_keys": "rpc.auth.unlock_keys",
    "rpc.unused_memory": "base.unused_memory",
    "rpc.x509_facts": "rpc.auth.x509_facts",
}


def _current(name: str) -> str:
    """The current name of a moved module, or of a module in a moved package; empty for all others."""
    top, _, below = name.partition(".")
    package, _, last = below.rpartition(".")
    if top == "flota" and below in MOVED:
        return f"flota.{MOVED[below]}"
    return f"flota.{MOVED[package]}.{last}" if top == "flota" and package in MOVED else ""


class FormerNames:
    """An import finder and loader (importlib.abc's protocols) for the names in MOVED."""

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        if _current(name):
            return ModuleSpec(name, self)  # type: ignore[arg-type]  # importing importlib.abc would slow every command
        return None

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        # The import statement returns what sys.modules holds afterwards.
        sys.modules[module.__name__] = import_module(_current(module.__name__))
