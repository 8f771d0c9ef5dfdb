"""Export a deployed stack as a Compose file."""

from flota.specs.defaults import with_defaults
from flota.stacks.model import Stack
from flota.stacks.translation.exporting import Exported, export
from flota.v1.objects_pb2 import Config, Network
from flota.v1.specs_pb2 import ServiceSpec


def stored(wanted: Stack) -> tuple[list[ServiceSpec], dict[str, Network], dict[str, Config]]:
    """The stack as the cluster would store it: with explicit defaults, and with network ids in place of names."""
    networks = {
        f"id-{spec.annotations.name}": Network(id=f"id-{spec.annotations.name}", spec=spec) for spec in wanted.networks
    }
    for kind, name in wanted.external:
        if kind == "network":
            networks[f"id-{name}"] = Network(id=f"id-{name}")
            networks[f"id-{name}"].spec.annotations.name = name
    services = [with_defaults(spec) for spec in wanted.services]
    for spec in services:
        for attachment in spec.task.networks:
            attachment.target = f"id-{attachment.target}"
    configs = {spec.annotations.name: Config(spec=spec) for spec in wanted.configs}
    return services, networks, configs


def exported(wanted: Stack) -> Exported:
    return export(wanted.name, *stored(wanted))
