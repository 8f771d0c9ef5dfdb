"""The plan of a take-over: what is carried over, what is not, and why it may not start. Pure."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from flota.admin.take_over.containers import NO_RESTART, Container
from flota.admin.take_over.differences import CHANGED_BY_STOP, difference_warnings, unhealthy_refusals
from flota.admin.take_over.downtime import continues_on_data
from flota.admin.take_over.facts import Facts, containers_of, key_of
from flota.admin.take_over.images import image_warnings
from flota.admin.take_over.journal import Journal, Phase
from flota.admin.take_over.mounts import Data, match_mounts, other_writers, users_of
from flota.admin.take_over.names import generated_name_warnings
from flota.admin.take_over.networks import match_networks
from flota.admin.take_over.placement import has_moved, pin_to, services_to_pin
from flota.admin.take_over.report import hand_back_command
from flota.specs.access.ownership import TAKEN_OVER
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.enum_names import word
from flota.specs.networks.firewalls import closed, whole_ranges
from flota.specs.networks.network_options import HOST
from flota.specs.services.replicas import max_replicas
from flota.specs.services.service_tasks import has_job_mode
from flota.specs.syntax.units import format_size
from flota.specs.volumes.claims import claims_of
from flota.specs.volumes.writers import is_global
from flota.v1.specs_pb2 import NetworkSpec, ServiceSpec
from flota.v1.types_pb2 import NodeAvailability, PortConfig, RestartPolicy

# Most programs write a few bytes outside their mounts, such as a file with their process id.
_NOTABLE_BYTES = 1024


@dataclass
class Plan:
    facts: Facts
    # The progress so far. It is empty for a new take-over.
    journal: Journal
    data: Data
    # Whether flota's volumes already have the newest data, so that only the deploy is left.
    only_deploys: bool = False
    # The volumes that another take-over has filled, and that are used as they are.
    shared: list[str] = field(default_factory=list)
    # By path, each with its name for the user: the directories to which no other container may write.
    guarded: dict[str, str] = field(default_factory=dict)
    # By name: the external networks that are created.
    networks: dict[str, NetworkSpec] = field(default_factory=dict)
    # The services that the deploy constrains to this node, because they could otherwise start without their data.
    pinned: list[ServiceSpec] = field(default_factory=list)
    # Those that have moved since an interrupted take-over instead. They keep the constraints that they have in flota.
    moved: list[ServiceSpec] = field(default_factory=list)
    lost: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    refusals: list[str] = field(default_factory=list)

    @property
    def docker_volumes(self) -> list[str]:
        """The names of Docker's volumes that are copied."""
        sources = set(self.data.copies.values())
        return sorted(name for name, volume in self.facts.docker_volumes.items() if volume.path in sources)

    @property
    def replaced(self) -> list[str]:
        """The volumes of an earlier attempt that tasks have used since. The copy keeps their data under a new name."""
        used = (name for name in self.facts.used_volumes if name in self.journal.volumes)
        return [] if self.only_deploys else [name for name in used if name in self.data.copies]

    @property
    def docker_images(self) -> list[str]:
        """The names of the images that only the project's containers use."""
        shared = {container.image_id for container in self.facts.others}
        return sorted({container.image_name for container in self.facts.own if container.image_id not in shared})

    @property
    def used_in_place(self) -> list[str]:
        """The mount sources that need no copy, except folders to which other containers of Docker write already."""
        running = [container for container in self.facts.others if container.is_running]
        folders = [path for path in self.data.binds if not any(writes for _, writes in users_of(path, running))]
        return sorted({*folders, *self.data.remounted, *self.shared})


def make_plan(facts: Facts) -> Plan:
    """Plan a take-over, or the rest of an interrupted one."""
    is_new = facts.journal is None or facts.journal.phase is Phase.DONE
    journal = Journal() if is_new or facts.journal is None else facts.journal
    plan = Plan(facts, journal, match_mounts(facts))
    _leave_shared_volumes(plan)
    plan.guarded = _guarded(plan)
    plan.only_deploys = journal.phase is Phase.DEPLOYING and (facts.is_deployed or _has_newest_data(plan))
    networks = match_networks(facts)
    plan.networks = networks.created
    for spec in services_to_pin(facts, {*plan.data.copies, *plan.shared}):
        (plan.moved if has_moved(spec, facts) else plan.pinned).append(spec)
    writers = other_writers(plan.guarded, facts.others)
    plan.refusals = _unique([*_refusals(plan), *plan.data.refusals, *networks.refusals, *writers])
    plan.lost = _unique([*plan.data.lost, *_lost(plan)])
    plan.warnings = _unique(
        [*_differences(plan), *networks.warnings, *_warnings(plan), *generated_name_warnings(facts)]
    )
    return plan


def constrain_services(plan: Plan) -> None:
    """Change the stack's constraints so that the deploy leaves each service where its data is."""
    for spec in plan.pinned:
        spec.task.placement.constraints.append(pin_to(plan.facts.node))
    for spec in plan.moved:
        spec.task.placement.constraints[:] = plan.facts.deployed_constraints[spec.annotations.name]


def mark_services(plan: Plan) -> None:
    """Label the services that continue on Docker's data, so that the nodes check their health early."""
    for spec in plan.facts.stack.services:
        if continues_on_data(spec, plan.facts, plan.data):
            spec.annotations.labels[TAKEN_OVER] = "true"


def unknown_project(plan: Plan) -> str:
    """Return the refusal if Docker has no project of the stack's name, or else ""."""
    facts = plan.facts
    name = facts.stack.name
    if facts.own or plan.only_deploys:
        return ""
    # An external volume, or one with `name:`, is found under any project name.
    is_named = any(facts.docker_volumes[volume].project == name for volume in plan.docker_volumes)
    of_files = {one.project for one in facts.others if not set(one.compose_files).isdisjoint(facts.compose_files)}
    if of_files - {""} and not is_named:
        return f"Docker has no Compose project {name}; it knows these files as: {', '.join(sorted(of_files - {''}))}"
    if plan.docker_volumes:
        return ""
    projects = ", ".join(sorted({container.project for container in facts.containers} - {""})) or "none"
    return f"Docker has no Compose project {name}; its projects are: {projects}"


def stop_command(containers: Sequence[Container]) -> str:
    """Return the command that stops containers, also beyond a reboot."""
    restarting = shell_words(*(container.name for container in containers if container.restart != NO_RESTART))
    stop = f"docker stop {shell_words(*(container.name for container in containers))}"
    return f"docker update --restart no {restarting} && {stop}" if restarting else stop


def stop_order(facts: Facts, containers: list[Container]) -> list[list[Container]]:
    """Group containers so that each group stops before the groups that it depends on."""
    depths: dict[str, int] = {}
    # A stack lists each service after its dependencies.
    for spec in facts.stack.services:
        below = [depths.get(dependency.service, 0) for dependency in spec.depends_on]
        depths[spec.annotations.name] = max(below, default=-1) + 1
    groups: dict[int, list[Container]] = {}
    for container in containers:
        groups.setdefault(depths.get(f"{facts.stack.name}_{container.service}", len(depths)), []).append(container)
    return [groups[depth] for depth in sorted(groups, reverse=True)]


def _leave_shared_volumes(plan: Plan) -> None:
    """Do not copy a volume again that another project has brought along, unless this project still writes to it."""
    facts = plan.facts
    for volume, source in list(plan.data.copies.items()):
        is_written = any(container.is_running and writes for container, writes in users_of(source, facts.own))
        if facts.shared_volumes.get(volume) == source and volume in facts.flota_volumes and not is_written:
            del plan.data.copies[volume]
            plan.shared.append(volume)


def _guarded(plan: Plan) -> dict[str, str]:
    guarded = {source: source for source in plan.data.copies.values()}
    for name, volume in plan.facts.docker_volumes.items():
        if volume.path in guarded or name in plan.data.remounted:
            guarded[volume.path] = f"volume {name}"
    # A folder that the project already shares with another container keeps the writers that it has.
    facts = plan.facts
    written = {mount.source for container in facts.own for mount in container.mounts if mount.writes}
    for spec in facts.stack.services:
        for mount in claims_of(spec).binds.written.mounts:
            if mount.source not in written and facts.size_of(mount.source).has_files:
                guarded.setdefault(mount.source, mount.source)
    return guarded


def _has_newest_data(plan: Plan) -> bool:
    """Whether flota has all volumes, and none of Docker's containers has run since they were copied."""
    return not (_has_docker_run(plan) or _may_docker_have_run(plan) or _not_copied(plan))


def _has_docker_run(plan: Plan) -> bool:
    stopped = {(former.id, former.started_at) for former in plan.journal.containers}
    return any(one.is_running or (one.id, one.started_at) not in stopped for one in plan.facts.own)


def _may_docker_have_run(plan: Plan) -> bool:
    """Whether the last copy was made, and containers have been removed since, so that their last start is unknown."""
    removed = {former.id for former in plan.journal.containers} - {one.id for one in plan.facts.own}
    return plan.journal.phase is Phase.DEPLOYING and bool(removed) and not _has_docker_run(plan)


def _not_copied(plan: Plan) -> list[str]:
    return [name for name in plan.data.copies if name not in plan.journal.volumes.keys() & plan.facts.flota_volumes]


def _refusals(plan: Plan) -> Iterator[str]:
    facts = plan.facts
    name = facts.stack.name
    if plan.pinned and facts.node.spec.availability != NodeAvailability.NODE_AVAILABILITY_ACTIVE:
        if_moved = "; if the data has moved since, deploy without --take-over" if plan.only_deploys else ""
        yield (
            f"the data of {plan.pinned[0].annotations.name} is on this node, which takes no tasks: "
            f"flota node update --availability active {shell_words(facts.node.description.hostname)}{if_moved}"
        )
    if plan.only_deploys:
        start_over = f"to start again from Docker's data: flota stack rm {shell_words(name)}"
        if running := [container for container in facts.own if container.is_running]:
            yield f"both flota and Docker run {name}. To keep flota's data: {stop_command(running)}; {start_over}"
        for volume in _not_copied(plan):
            yield f"volume {volume} was not part of the interrupted take-over: use the same files; {start_over}"
        return
    if facts.is_deployed:
        yield f"flota already has a stack {name}. If it is a trial, remove it: flota stack rm {shell_words(name)}"
    for volume in plan.data.copies:
        is_older_than_docker = volume in plan.journal.volumes and not _may_docker_have_run(plan)
        if facts.flota_volumes.get(volume) and not is_older_than_docker:
            yield f"flota's volume {volume} already has data. {_ways_around(volume, facts)}"
    yield from unhealthy_refusals(facts)
    yield from _of_firewall(facts)
    for container in _without_service(facts):
        if container.is_running:
            yield (
                f"container {container.name} runs, but no service of the files would replace it: "
                f"add its file (-c) or profile (--profile), or docker stop {shell_words(container.name)}"
            )


def _of_firewall(facts: Facts) -> Iterator[str]:
    """Docker's ports bypass this node's firewall, and flota's do not."""
    for spec in facts.stack.services:
        is_on_host = any(network.target == HOST for network in spec.task.networks)
        for ports in () if is_on_host else whole_ranges(spec.endpoint):
            for denied in (one for one in closed(ports, [facts.node]) if not one.is_only_for_ipv6):
                yield (
                    f"service {spec.annotations.name}: with flota, published {denied.closed_text}; {denied.remedy}; "
                    "if only this machine uses it, publish it on 127.0.0.1; if the firewall admits its clients, list "
                    "them in the port's x-allow"
                )


def _ways_around(volume: str, facts: Facts) -> str:
    """Return what the user can do about a volume that has data. It may be the only current data."""
    run = "To run on it, deploy without --take-over"
    if facts.journal is not None and facts.journal.is_in_flota:
        return f"{run}; to choose which data Docker gets: {hand_back_command(facts.stack.name)}"
    emptying = f"tar -cT /dev/null | flota volume import --replace {shell_words(volume)} -"
    return f"{run}; to keep it under another name, and use Docker's: {emptying}"


def _without_service(facts: Facts) -> list[Container]:
    keys = {key_of(spec, facts.stack) for spec in facts.stack.services}
    return [container for container in facts.own if container.service not in keys]


def _lost(plan: Plan) -> Iterator[str]:
    facts = plan.facts
    carried = {*plan.docker_volumes, *plan.data.remounted, *plan.shared}
    orphans = _without_service(facts)
    of_orphans = {mount.volume for container in orphans for mount in container.mounts}
    of_services = {mount.volume for container in facts.own if container not in orphans for mount in container.mounts}
    for name, volume in facts.docker_volumes.items():
        if (volume.project == facts.stack.name or name in of_orphans) and name not in carried | of_services:
            yield f"volume {name} ({facts.size_of(volume.path)}), which no service of the files mounts"
    for container in facts.own:
        if container in orphans:
            yield f"container {container.name}, which has no service in the files"
        elif container.written_bytes >= _NOTABLE_BYTES:
            yield f"{format_size(container.written_bytes)} that {container.name} has written outside its mounts"
    if facts.own:
        yield "the containers' logs"


def _differences(plan: Plan) -> Iterator[str]:
    yield from image_warnings(plan.facts)
    yield from difference_warnings(plan.facts, () if plan.journal.phase is Phase.COPYING else CHANGED_BY_STOP)


def _warnings(plan: Plan) -> Iterator[str]:
    facts = plan.facts
    for container in facts.own if facts.compose_files else ():
        for file in container.compose_files:
            if file.startswith("/") and file not in facts.compose_files:
                yield f"Docker's project was started with {file}, which this command does not read (-c)"
    yield from _of_stopped_services(facts)
    yield from _of_other_projects(plan)
    yield from _of_scaled_services(facts)
    yield from _of_ports(facts)
    if plan.only_deploys and (_has_docker_run(plan) or _may_docker_have_run(plan)):
        yield (
            "Docker may have run the project since the last copy, and what it has written is not carried over. "
            f"To start again from Docker's data: flota stack rm {shell_words(facts.stack.name)}"
        )
    for name in plan.replaced:
        yield (
            f"flota's services have used volume {name} since its last copy. Docker's data replaces it, and what they "
            f"have written is kept as volume {name}.replaced-TIME"
        )
    for spec in plan.moved:
        yield f"service {key_of(spec, facts.stack)} has moved to another node since, and keeps its present constraints"
    if plan.pinned:
        yield (
            f"this deploy pins {', '.join(key_of(spec, facts.stack) for spec in plan.pinned)} to this node, which has "
            "the data. The next deploy removes the pin, unless the files have deploy.placement.constraints: "
            f"[node.hostname=={facts.node.description.hostname}]"
        )


def _of_scaled_services(facts: Facts) -> Iterator[str]:
    for spec in facts.stack.services:
        running = sum(container.is_running for container in containers_of(spec, facts))
        if not (is_global(spec) or has_job_mode(spec)) and running > max_replicas(spec):
            yield (
                f"service {key_of(spec, facts.stack)} has {running} containers in Docker, but {max_replicas(spec)} in "
                f"the files: to keep them, set deploy.replicas: {running}"
            )


def _of_ports(facts: Facts) -> Iterator[str]:
    ports = (port for spec in facts.stack.services for port in spec.endpoint.ports)
    published = {(port.published_port, word(PortConfig.Protocol, port.protocol)) for port in ports}
    for container in facts.others:
        for number, protocol in sorted(published.intersection(container.ports)):
            yield f"container {container.name} of another project publishes port {number}/{protocol} too"


def _of_stopped_services(facts: Facts) -> Iterator[str]:
    if not any(container.is_running for container in facts.own):
        return
    for spec in facts.stack.services:
        containers = containers_of(spec, facts)
        if not containers or any(container.is_running for container in containers):
            continue
        text = f"service {key_of(spec, facts.stack)} does not run in Docker, but flota will start it"
        has_ended = all(container.has_completed and container.restart == NO_RESTART for container in containers)
        if has_ended and not has_job_mode(spec) and spec.task.restart.condition == RestartPolicy.CONDITION_ANY:
            text += '; if it ends by itself, the deploy fails without restart: "no"'
        yield text


def _of_other_projects(plan: Plan) -> Iterator[str]:
    facts = plan.facts
    for path, name in plan.guarded.items():
        for container, _ in users_of(path, facts.others) if path in plan.data.copies.values() else ():
            yield f"container {container.name} also mounts {name}, and will not see what flota's services write"
    networks = {network for container in facts.own for network in container.networks} - {"bridge", "host", "none"}
    for network in sorted(networks):
        if names := [other.name for other in facts.others if other.is_running and network in other.networks]:
            yield (
                f"network {network} also connects {', '.join(names)}. Until their projects are taken over too, "
                "they and this stack reach each other only through published ports"
            )


def _unique(texts: list[str]) -> list[str]:
    return list(dict.fromkeys(texts))
