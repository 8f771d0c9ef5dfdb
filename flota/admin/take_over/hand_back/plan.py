"""The plan of a hand-back: which data Docker gets, and why it may not start. Pure."""

from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import PurePosixPath
from posixpath import normpath

from flota.admin.take_over.containers import Container
from flota.admin.take_over.facts import Size
from flota.admin.take_over.guard import is_guarded, original_name
from flota.admin.take_over.hand_back import remote_binds, start
from flota.admin.take_over.hand_back.destinations import find_destinations, is_volume_named, misnamed
from flota.admin.take_over.hand_back.facts import Facts, reported_volume
from flota.admin.take_over.journal import Phase
from flota.admin.take_over.mounts import users_of
from flota.admin.take_over.report import hand_back_command
from flota.specs.messages.command_lines import shell_words
from flota.specs.nodes.node_names import node_name
from flota.specs.syntax.units import format_size
from flota.specs.volumes.claims import claims_in, claims_of, keeps_writes
from flota.specs.volumes.image_volumes import is_transient, mount_at, nearest_mount, remedies, target_of
from flota.specs.volumes.kept_paths import only_files
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import Mount, NodeState


class Side(StrEnum):
    """Whose data the project goes on with."""

    FLOTA = "flota"
    DOCKER = "docker"


@dataclass
class Plan:
    facts: Facts
    # By directory of Docker: the volume that replaces it. A directory precedes those inside it.
    copies: dict[str, str] = field(default_factory=dict)
    # The volumes that are copied whole while the project is down, each with the reason.
    without_first_pass: dict[str, str] = field(default_factory=dict)
    # Whether the containers differ from the stack.
    has_changes: bool = False
    # Whether the containers stay stopped, because Compose must create them again.
    needs_recreation: bool = False
    warnings: list[str] = field(default_factory=list)
    refusals: list[str] = field(default_factory=list)

    @property
    def volumes(self) -> list[str]:
        return list(dict.fromkeys(self.copies.values()))


def has_work(facts: Facts) -> bool:
    """Whether Docker lacks the project, or a part of it."""
    return facts.involves_flota or facts.journal.is_unfinished or is_guarded(facts.project, facts.containers)


def make_plan(facts: Facts, chosen: Side | None) -> Plan:
    """Plan a hand-back, or the rest of an interrupted one. `chosen` is the user's choice of data, if any."""
    plan = Plan(facts, warnings=list(_general_warnings(facts)))
    if facts.involves_flota and chosen is not Side.DOCKER:
        _plan_copies(plan, chosen)
    elif has_work(facts):
        _plan_on_dockers_data(plan)
    if not facts.involves_flota and chosen is Side.FLOTA and facts.journal.volumes:
        plan.warnings.append(
            "--data flota copies nothing: no stack runs in flota, and Docker had the newest data when the last "
            "take-over or hand-back ended. To get the files of a volume of flota, use flota volume export"
        )
    plan.warnings = list(dict.fromkeys(plan.warnings))
    plan.refusals = list(dict.fromkeys(plan.refusals))
    return plan


def readers_and_writers(directories: Iterable[str], containers: Sequence[Container]) -> Iterator[str]:
    """Yield a refusal for each running container that mounts a directory. It would go on using the replaced one."""
    running = [container for container in containers if container.is_running]
    for directory in directories:
        for container, _ in users_of(directory, running):
            yield (
                f"container {container.name} uses {directory}, which is to be replaced: "
                f"docker stop {shell_words(container.name)}"
            )


def not_running(facts: Facts) -> list[str]:
    """Return the names of the containers that should run after the hand-back, but have failed."""
    return [
        container.name
        for container in filter(facts.is_started, facts.own)
        if container.is_restarting or not (container.is_running or container.has_completed)
    ]


def other_services(volume: str, facts: Facts) -> list[str]:
    """Return the names of the services outside the stack that mount a volume."""
    own = facts.own_specs
    others = (service.spec for service in facts.services if service.spec not in own)
    return [
        spec.annotations.name
        for spec in others
        if any(mount.source == volume for mount in claims_of(spec).volumes.mounts)
    ]


def _plan_on_dockers_data(plan: Plan) -> None:
    facts = plan.facts
    if facts.involves_flota:
        names = [*facts.taken_over, *facts.mounted]
        plan.warnings += (f"what flota's services have written stays in flota's volume {name}" for name in names)
    if facts.involves_flota and facts.journal.is_replacing:
        command = hand_back_command(facts.project, "--data", "flota")
        plan.refusals.append(f"an interrupted hand-back has begun to replace Docker's data: finish it with {command}")
    # Removing these containers first would cut them off from the data in their anonymous volumes.
    for reason in start.lost_networks(facts):
        plan.needs_recreation = True
        plan.warnings.append(f"{reason}, so the project is down until docker compose up -d --force-recreate")


def _plan_copies(plan: Plan, chosen: Side | None) -> None:
    facts = plan.facts
    destinations = find_destinations(facts)
    plan.copies = destinations.copies
    plan.without_first_pass = {name: why for name in plan.volumes if (why := _why_no_first_pass(name, facts))}
    again = hand_back_command(facts.project, "--yes", *(["--data", chosen] if chosen else []))
    changes = list(start.changes(facts))
    plan.has_changes = bool(changes)
    plan.warnings += [*_of_volumes(plan), *_of_other_data(facts), *changes]
    unusable = [*destinations.conflicts, *start.lost_networks(facts), *remote_binds.conflicts(facts)]
    for name, directory in misnamed(plan.copies, facts).items():
        text = f"Docker knows volume {name} only as {directory}"
        if facts.missing:
            unusable.append(f"{text}, so the docker compose up that the missing containers need would not mount it")
        else:
            plan.warnings.append(
                f"{text}. Before the next docker compose up, let the files mount that again, or the service gets an "
                "empty volume"
            )
    left_to_compose = [spec for spec in facts.own_specs if facts.needs_compose and not facts.containers_of(spec)]
    supplies = list(start.supplies(left_to_compose, facts))
    plan.warnings += (f"{supply.reason}: {supply.command}" for supply in supplies if not supply.is_required)
    if unusable:
        plan.refusals.append(f"{'; '.join(dict.fromkeys(unusable))}. To go on, {_recreation(facts, again)}")
    elif lacking := dict.fromkeys(supply.reason for supply in supplies if supply.is_required):
        plan.refusals.append(f"{'; '.join(lacking)}. {_way_on(facts, supplies, again)}")
    elif changes:
        instead = _recreation(facts, again)
        plan.warnings.append(f"Docker starts its former containers. To start the present version instead, {instead}")
    plan.refusals += [*_obstacles(plan), *_shortages(plan, again), *readers_and_writers(plan.copies, facts.others)]
    if chosen != Side.DOCKER:
        plan.refusals += [*_covered_files(facts), *_deleted_files(facts)]
    if chosen is None and (doubt := _why_docker_may_be_newer(plan)):
        plan.refusals.append(
            f"{doubt}, so flota cannot tell whose data is newer. "
            f"To keep Docker's: {hand_back_command(facts.project, '--data', 'docker')}; "
            f"to replace it with flota's: {hand_back_command(facts.project, '--data', 'flota')}"
        )


def _recreation(facts: Facts, *commands: str) -> str:
    """Return the way back that does not use Docker's present containers."""
    down = f"docker compose -p {shell_words(facts.project)} down --remove-orphans"
    way = _way_on(facts, start.supplies(facts.own_specs, facts), down, *remote_binds.copy_commands(facts), *commands)
    return f"remove Docker's containers with their logs, and let Compose create new ones on the present data. {way}"


def _way_on(facts: Facts, supplies: Iterable[start.Supply], *commands: str) -> str:
    """Return one command line that ends with a serving project. flota serves until its hand-back."""
    provisions = dict.fromkeys(supply.command for supply in supplies)
    line = " && ".join([*provisions, *commands, f"docker compose -p {shell_words(facts.project)} up -d"])
    return f"Run this in the folder of the stack's present files: {line}"


def _why_no_first_pass(volume: str, facts: Facts) -> str:
    holders = facts.holders(volume)
    if len(holders) > 1 or volume not in facts.local_volumes or (holders and holders[0].id != facts.node_id):
        return f"it is on node {', '.join(map(node_name, holders))}" if holders else "it is not on this node"
    if others := other_services(volume, facts):
        return f"service {others[0]} goes on using it"
    return ""


def _why_docker_may_be_newer(plan: Plan) -> str:
    facts = plan.facts
    if not facts.journal.is_in_flota:
        return f"stack {facts.project} was deployed in flota while Docker had the project's newest data"
    if not plan.copies:
        return ""
    for container in facts.own:
        if container.has_run_since(facts.journal.containers):
            return f"Docker has run {original_name(container)} since the take-over"
    is_accounted_for = facts.own_specs or facts.journal.is_returning or is_guarded(facts.project, facts.containers)
    if not is_accounted_for and (facts.missing or not facts.journal.containers):
        return "the stack has been removed, and Docker may have run the project in containers that are gone"
    return ""


def _obstacles(plan: Plan) -> Iterator[str]:
    """Yield what would make a copy fail, after the stack's removal has taken the project down."""
    facts = plan.facts
    without = hand_back_command(facts.project, "--data", "docker")
    for directory, name in plan.copies.items():
        if not facts.has_volume(name):
            yield f"flota has no volume {name}: restore it, or go back to Docker's older data with {without}"
        for node in facts.holders(name)[:1]:
            if node.status.state != NodeState.NODE_STATE_READY:
                yield f"volume {name} is on node {node_name(node)}, which is not ready: see flota status"
            elif (volume := reported_volume(node, name)) is not None and volume.storage_fault:
                yield f"the storage of volume {name} on node {node_name(node)} {volume.storage_fault}: see flota status"
        existing = facts.docker_volumes.get(name)
        has_own_storage = existing is not None and existing.path == directory and not existing.is_plain
        if directory in facts.mount_points or has_own_storage:
            yield (
                f"{directory} is a mount point, so it cannot be replaced. Remove the stack, fill Docker's directories "
                f"from flota volume export {shell_words(name)} and the other volumes, and then run {without}"
            )


def _shortages(plan: Plan, again: str) -> Iterator[str]:
    """Yield a refusal for each file system that cannot take all of its copies together."""
    facts = plan.facts
    by_device: dict[int, list[str]] = {}
    for directory in (directory for directory in plan.copies if directory in facts.disks):
        by_device.setdefault(facts.disks[directory].device, []).append(directory)
    for directories in by_device.values():
        names = [plan.copies[directory] for directory in directories]
        needed = sum(facts.sizes.get(name, Size()).bytes for name in names)
        free = facts.disks[directories[0]].free_bytes + sum(facts.disks[path].staged_bytes for path in directories)
        if needed > free:
            way = _way_to_space(plan, directories, needed - free, again)
            yield (
                f"the copy of {', '.join(names)} needs {format_size(needed)} on the disk of {directories[0]}, but only "
                f"{format_size(free)} are free beyond its reserve. {way}"
            )


def _way_to_space(plan: Plan, directories: Iterable[str], lacking: int, again: str) -> str:
    facts = plan.facts
    outdated = [directory for directory in directories if _is_outdated_volume(directory, plan)]
    enlarge = f"Free {format_size(lacking)} there, or enlarge that disk"
    makes_room = sum(facts.disks[directory].outdated_bytes for directory in outdated) >= lacking
    # While a copy would fail, Docker's volumes may be the only ones that can be read.
    if makes_room and not any(_obstacles(plan)):
        removal = shell_words("docker", "volume", "rm", *(plan.copies[directory] for directory in outdated))
        return (
            f"{enlarge}. Or give up Docker's data from the day of the take-over, {_recreation(facts, removal, again)}"
        )
    if facts.needs_compose:
        return f"{enlarge}. {_way_on(facts, [], again)}"
    return f"{enlarge}, and then run {again}"


def _is_outdated_volume(directory: str, plan: Plan) -> bool:
    """Whether the directory is a volume of only this project, and flota has served its data since the take-over."""
    facts = plan.facts
    name = plan.copies[directory]
    is_superseded = facts.journal.phase is Phase.DONE and facts.has_files(name) and not _why_docker_may_be_newer(plan)
    is_origin = facts.journal.volumes.get(name) == directory and is_volume_named(directory, name)
    return is_superseded and is_origin and not any(users_of(directory, facts.others))


def _general_warnings(facts: Facts) -> Iterator[str]:
    if facts.why_services_unknown:
        yield (
            f"cannot check whether flota runs a stack {facts.project} too ({facts.why_services_unknown}): "
            "repeat this command once a manager answers"
        )
    yield from start.missing_former_images(facts)


def _of_volumes(plan: Plan) -> Iterator[str]:
    facts = plan.facts
    for name in plan.volumes:
        for service in other_services(name, facts):
            yield f"service {service} also mounts volume {name}, and goes on with flota's copy of it"
        if len(facts.holders(name)) > 1:
            yield f"several nodes have a volume {name}. One of them is copied, and the others stay in flota"
    for name in [*facts.mounted, *facts.taken_over]:
        if name in plan.volumes:
            continue
        if name in facts.returned_volumes:
            yield f"another hand-back has returned volume {name}: Docker keeps its data, and flota's stays in flota"
        elif name not in facts.mounted:
            yield f"volume {name} is not copied: Docker keeps the data that it had at the take-over"
        elif "{{" in name or facts.has_volume(name):
            yield f"volume {name} has no place in Docker, and stays in flota"


def _covered_files(facts: Facts) -> Iterator[str]:
    """Yield a refusal for each VOLUME that is a part of a mount in flota. Docker mounts another volume over it."""
    for spec in facts.own_specs:
        name, mounts = spec.annotations.name, spec.task.container.mounts
        tasks = [task for task in facts.tasks if task.service_annotations.name == name and task.merges_image_volumes]
        started = [task.status.container for task in tasks if task.status.container.container_id]
        for path in map(normpath, facts.image_volumes.get(name, ())):
            above = nearest_mount(path, mounts)
            if above is None or not keeps_writes(above) or mount_at(path, mounts) or is_transient(path):
                continue
            if any(all(one.image_path != path for one in status.hidden_volumes) for status in started):
                part = PurePosixPath(path).relative_to(target_of(above))
                yield (
                    f"Docker would cover what service {name} has written to {path}, a VOLUME of its image. In the "
                    f"Compose file, also mount the directory {part} of {above.source} at {path} (of a named volume: "
                    "with `volume: {subpath: …}`), and deploy that first"
                )


def _deleted_files(facts: Facts) -> Iterator[str]:
    """Yield a refusal for each VOLUME with files that the stack's removal would delete."""
    for task in facts.tasks:
        for path in only_files(task):
            yield (
                f"service {task.service_annotations.name} has files in its image's VOLUME {path}, which Docker would "
                f"not get. First deploy it with a mount: {remedies(path)}"
            )


def _of_other_data(facts: Facts) -> Iterator[str]:
    hostnames = {node.id: node_name(node) for node in facts.nodes if node.id != facts.node_id}
    for task in (task for task in facts.tasks if task.node_id in hostnames):
        for mount in claims_of(task).binds.written.mounts:
            place = f"{mount.source} on node {hostnames[task.node_id]}"
            yield f"what {task.service_annotations.name} has written to {place} stays there"
    for spec in facts.own_specs:
        name = spec.annotations.name
        for target in _passing_volumes(spec, facts.image_volumes.get(name, ())):
            yield (
                f"service {name} has an anonymous volume at {target}, which is not carried back, and ends with its "
                "task. To keep its files, copy them out first"
            )


def _passing_volumes(spec: ServiceSpec, of_image: Collection[str]) -> list[str]:
    """Return the targets of the volumes that belong to a single task. `of_image` are the image's VOLUME paths."""
    mounts = spec.task.container.mounts
    lasting = claims_in(mounts).volumes.mounts
    volumes = (mount for mount in mounts if mount.type == Mount.TYPE_VOLUME and not mount.volume_driver.options)
    anonymous = {normpath(mount.target) for mount in volumes if mount not in lasting}
    return sorted(anonymous | (set(map(normpath, of_image)) - {normpath(mount.target) for mount in mounts}))
