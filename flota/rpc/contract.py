"""The contract of every RPC, from proto/: permitted callers, where it is answered, whether it streams.

The contract is read from each method's `authorization` option (auth.proto). The roles that users need are in
auth/rights.py.
"""

from dataclasses import dataclass
from functools import cache
from importlib import import_module

from google.protobuf.descriptor import Descriptor

from flota.v1.auth_pb2 import Authorization, Route, authorization

# The files of proto/flota/v1 that have services.
_FILES = (
    *("audit", "backups", "ca", "checks", "containers", "control", "disks", "dispatcher", "images"),
    *("load", "local", "logs", "raft", "tasks", "upgrades", "users", "volumes"),
    "volume_transfers",
    *("sessions", "reboots"),
    *("volume_copies", "volume_data", "volume_rounds"),
)
_MODULES = [import_module(f"flota.v1.{name}_pb2") for name in _FILES]


@dataclass(frozen=True)
class Method:
    """One RPC method. `path` is its name on the wire, such as /flota.v1.Control/GetNode."""

    path: str
    callers: frozenset[int]
    to_leader: bool
    client_streams: bool
    server_streams: bool
    response: Descriptor

    @property
    def service(self) -> str:
        """The service's name without its package, such as Control."""
        return self.path.split("/")[1].rpartition(".")[2]

    @property
    def only_reads(self) -> bool:
        """Whether the method changes nothing, and so may be retried after a lost response."""
        return self.path.rpartition("/")[2].startswith(("Get", "List"))


@cache
def methods() -> dict[str, Method]:
    """Every RPC of flota by its path."""
    found: dict[str, Method] = {}
    for module in _MODULES:
        for service in module.DESCRIPTOR.services_by_name.values():
            for method in service.methods:
                rule: Authorization = method.GetOptions().Extensions[authorization]
                path = f"/{service.full_name}/{method.name}"
                found[path] = Method(
                    path=path,
                    callers=frozenset(rule.callers),
                    to_leader=rule.route == Route.ROUTE_LEADER,
                    client_streams=method.client_streaming,
                    server_streams=method.server_streaming,
                    response=method.output_type,
                )
    return found


def service_paths(*services: str) -> list[str]:
    """Paths of all methods of these services: service_paths("Control", "Logs")."""
    wanted = tuple(f"/flota.v1.{service}/" for service in services)
    return [path for path in methods() if path.startswith(wanted)]
