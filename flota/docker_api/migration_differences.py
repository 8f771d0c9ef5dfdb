"""Compares a service in Docker with the one that an earlier `flota migrate` has created from it. Pure."""

from collections.abc import Iterator, Mapping

from google.protobuf.message import Message

from flota.docker_api.migration_data import NO_NODE
from flota.specs.defaults import with_defaults
from flota.specs.networks.network_options import DEFAULT_NETWORK
from flota.v1.specs_pb2 import ServiceSpec, TaskSpec

# The messages whose fields are named separately.
_PARTS = ("annotations", "task", "container", "placement", "endpoint", "replicated")


def differences(in_docker: ServiceSpec, here: ServiceSpec, network_names: Mapping[str, str]) -> list[str]:
    """Name the settings that differ. The steps of a move, such as stopping the service in Docker, do not count."""
    theirs = _comparable(in_docker, {})
    ours = _comparable(here, network_names)
    if theirs.HasField("replicated") and ours.HasField("replicated") and not theirs.replicated.replicas:
        ours.replicated.replicas = 0
    if "@" not in theirs.task.container.image:
        ours.task.container.image = ours.task.container.image.partition("@")[0]
    return list(_differing_fields(theirs, ours))


def make_portable(task: TaskSpec, network_names: Mapping[str, str]) -> None:
    """Replace the ids of one swarm by names, and drop the constraint that stops a service during its move."""
    for attachment in task.networks:
        attachment.target = network_names.get(attachment.target, attachment.target)
    for secret in task.container.secrets:
        secret.secret_id = ""
    for config in task.container.configs:
        config.config_id = ""
    if NO_NODE in task.placement.constraints:
        task.placement.constraints.remove(NO_NODE)


def _comparable(given: ServiceSpec, network_names: Mapping[str, str]) -> ServiceSpec:
    """Return the spec without what only one of the swarms has. Routes follow from labels."""
    spec = with_defaults(given)
    spec.ClearField("stopped")
    spec.ClearField("routes")
    task = spec.task
    task.ClearField("force_update")
    task.container.ClearField("registry_auth")
    make_portable(task, network_names)
    if [attachment.target for attachment in task.networks] == [DEFAULT_NETWORK]:
        task.ClearField("networks")
    return spec


def _differing_fields(first: Message, second: Message) -> Iterator[str]:
    for field in first.DESCRIPTOR.fields:
        values = getattr(first, field.name), getattr(second, field.name)
        if field.name in _PARTS:
            yield from _differing_fields(*values)
        elif values[0] != values[1]:
            yield field.name.replace("_", " ")
