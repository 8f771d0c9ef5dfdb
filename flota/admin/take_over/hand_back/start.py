"""What Docker needs to start the project, and how its containers differ from the stack. Pure."""

import copy
from collections.abc import Iterable, Iterator
from dataclasses import replace
from posixpath import normpath
from typing import NamedTuple

from flota.admin.take_over.containers import Container, restart_policy
from flota.admin.take_over.differences import service_differences
from flota.admin.take_over.guard import MISSING_NETWORK, original_name
from flota.admin.take_over.hand_back.facts import Facts
from flota.admin.take_over.images import version_difference
from flota.specs.access.ownership import STACK
from flota.specs.messages.command_lines import shell_words
from flota.specs.networks.network_options import PREDEFINED
from flota.specs.services.replicas import max_replicas
from flota.stacks.difference import by_names
from flota.stacks.translation.names import IMAGE
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import Mount


def image_names(spec: ServiceSpec) -> list[str]:
    """Return the name that the files give a service's image, and then that name without a digest."""
    name = spec.annotations.labels.get(IMAGE) or spec.task.container.image.partition("@")[0]
    return list(dict.fromkeys([name, name.partition("@")[0]]))


def needed_images(facts: Facts) -> list[str]:
    """Return the ids and names of the images that Docker may need for the project."""
    names = [name for spec in facts.own_specs for name in image_names(spec)]
    return [*_former_images(facts), *names]


def missing_former_images(facts: Facts) -> Iterator[str]:
    """Yield a warning for each image of the take-over's day that is gone. Docker may still have its layers."""
    for reference, name in _former_images(facts).items():
        if reference in facts.images and facts.images[reference] is None:
            yield f"Docker no longer has the image {name}: pull or build it first, or the project may stay down"


def lost_networks(facts: Facts) -> Iterator[str]:
    """Yield why containers cannot start. A stopped one names its networks by id, so a new network does not help."""
    for container in facts.own:
        if container.is_running or not facts.is_started(container):
            continue
        for name, network_id in container.network_ids.items():
            if name not in (*PREDEFINED, MISSING_NETWORK) and (network_id or name) not in facts.docker_networks:
                yield f"Docker has removed the network {name}, without which its containers cannot start"


class Supply(NamedTuple):
    """Something that `docker compose up` needs to start a service as flota runs it."""

    reason: str
    command: str
    # False if Compose would start without it, on another version of the image.
    is_required: bool = True


def supplies(specs: Iterable[ServiceSpec], facts: Facts) -> Iterator[Supply]:
    """Yield what Docker lacks to create the containers of these services."""
    for spec in specs:
        names = image_names(spec)
        load = f"flota image save {shell_words(names[-1])} | docker load"
        command = load if names[-1] in facts.local_images else f"docker pull {shell_words(names[0])}"
        image = next(filter(None, map(facts.images.get, names)), None)
        if image is None:
            yield Supply(f"Docker lacks the image {names[0]}", command)
        elif text := version_difference(spec.task.container.image, names[0], image["Id"], image):
            yield Supply(text, command, is_required=False)
        for network in filter(None, (facts.networks.get(attachment.target) for attachment in spec.task.networks)):
            name = network.spec.annotations.name
            is_external = network.spec.annotations.labels.get(STACK) != facts.project and name not in PREDEFINED
            if is_external and name not in facts.docker_networks:
                words = ["docker", "network", "create", *(["--internal"] if network.spec.internal else []), name]
                yield Supply(f"Docker lacks the external network {name}", shell_words(*words))


def changes(facts: Facts) -> Iterator[str]:
    """Yield each way in which the containers that Docker starts differ from the stack."""
    network_names = {network_id: network.spec.annotations.name for network_id, network in facts.networks.items()}
    for spec in facts.own_specs:
        name = spec.annotations.name
        containers = facts.containers_of(spec)
        if not containers and not facts.needs_compose:
            yield f"service {name} was added: Docker has no container for it"
        started = sum(map(facts.is_started, containers))
        if containers and spec.HasField("replicated") and started != max_replicas(spec):
            yield f"service {name}: the number of replicas is {started} in Docker, but {max_replicas(spec)} in flota"
        for container in containers:
            for text in _differences(by_names(spec, network_names), container, facts):
                yield f"service {name}: {text}"
    replaced = [container for spec in facts.own_specs for container in facts.containers_of(spec)]
    for container in facts.own if facts.own_specs else ():
        if container not in replaced and facts.is_started(container):
            yield f"service {container.service} was retired, but Docker starts its container {original_name(container)}"


def _former_images(facts: Facts) -> dict[str, str]:
    """Return the names of the containers' images, by reference. The stack, if there is one, names the missing ones."""
    of_missing = {name: name for name in facts.journal.docker_images if facts.missing and not facts.own_specs}
    return of_missing | {container.image_id: container.image_name for container in facts.own}


def _differences(spec: ServiceSpec, container: Container, facts: Facts) -> Iterator[str]:
    image = facts.images.get(container.image_id)
    if text := version_difference(spec.task.container.image, container.image_name, container.image_id, image or {}):
        yield text
    if not container.inspected:
        return
    # Without the image, a setting that the service lacks cannot be told from one of the image's own.
    config = (image or container.inspected).get("Config") or {}
    yield from service_differences(spec, _without_guard(container, facts), config)
    mounts = {normpath(mount.target): mount for mount in spec.task.container.mounts}
    old_mounts = {normpath(old.target): old for old in container.mounts}
    for target, old in old_mounts.items():
        if target not in mounts and (old.source in facts.origins.values() or (old.writes and not old.volume)):
            yield f"only Docker has the mount at {target}"
    for target, mount in mounts.items():
        if target not in old_mounts and mount.source and mount.type in (Mount.TYPE_BIND, Mount.TYPE_VOLUME):
            yield f"only flota has the mount at {target}"
        elif mount.type == Mount.TYPE_BIND and not facts.is_same_path(old_mounts[target].source, mount.source):
            yield f"{target} is {old_mounts[target].source} in Docker, but {mount.source} in flota"


def _without_guard(container: Container, facts: Facts) -> Container:
    """Return the container as the hand-back will restore it."""
    inspected = copy.deepcopy(dict(container.inspected))
    (inspected["NetworkSettings"].get("Networks") or {}).pop(MISSING_NETWORK, None)
    if (former := facts.former_state(container)) is not None:
        inspected["HostConfig"]["RestartPolicy"] = restart_policy(former.restart)
    name = former.name if former is not None else original_name(container)
    return replace(container, name=name, inspected=inspected)
