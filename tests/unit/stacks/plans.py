"""The changes that a deploy plans between two Compose files."""

from typing import Any

from flota.specs.defaults import with_defaults
from flota.stacks.changes import deploy_changes
from flota.stacks.model import Stack, StackState
from flota.stacks.plan import DeployPlan, plan
from flota.v1.objects_pb2 import Config, Network, Secret, Service
from flota.v1.stack_pb2 import StoredRevision
from tests.unit.stacks.helpers import stack


def state_after(deployed: Stack) -> StackState:
    """The cluster's state after deploying a stack: ids in place of names, explicit defaults, secrets without data."""
    networks = {
        spec.annotations.name: Network(id=f"id-{spec.annotations.name}", spec=spec) for spec in deployed.networks
    }
    services = {}
    for spec in deployed.services:
        service = Service(id="s", spec=with_defaults(spec))
        for attachment in service.spec.task.networks:
            attachment.target = f"id-{attachment.target}"
        for secret in service.spec.task.container.secrets:
            secret.secret_id = "id"
        services[spec.annotations.name] = service
    secrets = {spec.annotations.name: Secret(spec=spec) for spec in deployed.secrets}
    configs = {spec.annotations.name: Config(spec=spec) for spec in deployed.configs}
    everything = {network.id: network for network in networks.values()}
    for kind, name in deployed.external:
        if kind == "network":
            everything[f"id-{name}"] = Network(id=f"id-{name}")
            everything[f"id-{name}"].spec.annotations.name = name
    return StackState(services, networks, secrets, configs, everything)


def between(old: str, new: str, **options: Any) -> DeployPlan:
    first = stack(old)
    content = next(one.revision for one in deploy_changes(plan(first, StackState()), first) if one.revision)
    return plan(stack(new), state_after(first), revisions=[StoredRevision(content=content)], **options)


def web(keys: str) -> str:
    return f"services: {{web: {{image: 'x:1', {keys}}}}}\nvolumes: {{v: }}\nnetworks: {{n: }}"


def changes(old: str, new: str) -> tuple[list[tuple[str, str | None, str | None]], bool]:
    """Return the changes to service web between two sets of keys, and whether its tasks are replaced."""
    (step,) = [step for step in between(web(old), web(new)).changes if step.kind == "service"]
    assert step.action == "change"
    return [(change.key, change.old, change.new) for change in step.changes], step.restarts
