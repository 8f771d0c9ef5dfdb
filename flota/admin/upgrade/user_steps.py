"""The steps of this release's upgrade that apply to a swarm of 0.11.0, for `flota upgrade --check`. Pure.

CHANGELOG.md has the steps that a swarm's objects do not show.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence

from flota.specs.messages.command_lines import shell_words
from flota.specs.networks.firewall_exemptions import exempt_owners
from flota.specs.networks.firewalls import bypassing, tcp_port, whole_ranges
from flota.specs.networks.port_conflicts import ingress_ports
from flota.specs.routing.reverse_proxy import PORTS
from flota.specs.services.replicas import has_one_replica
from flota.specs.services.service_tasks import is_job
from flota.specs.task_states import is_replica, is_wanted
from flota.specs.volumes import failover
from flota.specs.volumes.claims import claims_of
from flota.specs.volumes.image_volumes import ending_volumes, is_disposable
from flota.specs.volumes.implicit import are_caches
from flota.specs.volumes.kept_names import service_of_saved
from flota.specs.volumes.shipped_files import disposable_writes, keeps_shipped_files
from flota.specs.volumes.writers import is_only_writer
from flota.v1.objects_pb2 import FirewallExemptions, Node, Service, Task
from flota.v1.specs_pb2 import ServiceSpec

_TIED = "then waits for its node, is updated stop-first, and gets no second replica or canary"


def user_steps(services: Iterable[Service], tasks: Iterable[Task], nodes: Iterable[Node]) -> Iterator[str]:
    """Yield a line for each change that the upgrade brings to these objects, with what the user can do about it."""
    replicas = defaultdict[str, list[Task]](list)
    for task in tasks:
        if is_replica(task) and is_wanted(task):
            replicas[task.service_id].append(task)
    ordered = sorted(services, key=lambda service: service.spec.annotations.name)
    yield from _blocked_failovers([service.spec for service in ordered])
    for service in ordered:
        if is_job(service):
            continue
        rule = _kept_writes if has_one_replica(service.spec) else _shared_bind_sources
        yield from rule(service.spec, replicas[service.id])
    if saved := sorted(one.name for node in nodes for one in node.description.volumes if service_of_saved(one.name)):
        yield (
            f"saved volumes, such as {saved[0]}, will no longer be rotated or deleted from a full disk; "
            "`flota status` will list them, so that you can remove those that you do not need"
        )


def closing_ports(
    services: Iterable[Service], tasks: Iterable[Task], nodes: Sequence[Node], exemptions: FirewallExemptions
) -> Iterator[str]:
    """Yield a line for each port that bypasses a firewall only because a node of 0.11.0 cannot copy packets."""
    placed = {(task.service_id, task.node_id) for task in tasks if is_replica(task) and is_wanted(task)}
    published = [
        ("the reverse proxy", tcp_port(number), [node for node in nodes if number in node.description.proxy_ports])
        for number in PORTS
    ]
    for service in sorted(services, key=lambda service: service.spec.annotations.name):
        whose = f"service {service.spec.annotations.name}"
        hosts = [node for node in nodes if (service.id, node.id) in placed]
        for ports in whole_ranges(service.endpoint):
            published.append((whose, ports, list(nodes) if ingress_ports([ports.first]) else hosts))
    for whose, ports, publishing in published:
        for denied in bypassing(ports, publishing):
            if not exempt_owners(exemptions, denied.protocol, denied.numbers):
                yield f"{whose}: {denied.bypass_text}. The upgrade ends that; {denied.remedy}"


def _blocked_failovers(specs: Sequence[ServiceSpec]) -> Iterator[str]:
    """Judge by the specs alone, because a leader of 0.11.0 does not know the file systems of bind sources."""
    volumes = failover.failover_volumes(specs)
    for spec in specs:
        if (volume := failover.followed_volume(spec, volumes)) and (claims := failover.host_claims(spec)):
            left = ", ".join(map(failover.in_words, claims))
            unless = "" if claims.volumes else ", unless that is on a network file system"
            yield (
                f"volume {volume} does not fail over to its copy, because service {spec.annotations.name} also needs "
                f"{left}{unless}; if it can do without, {failover.CREATE_PATH}, and run: {_to_let_it_leave(spec)}"
            )


def _kept_writes(spec: ServiceSpec, replicas: Sequence[Task]) -> Iterator[str]:
    """Release 0.11.0 resets shipped files, and a VOLUME with files of the image. Nodes report writes to the former."""
    name, reports = spec.annotations.name, [task.status.container for task in replicas]
    if keeps_shipped_files(spec) and not are_caches(spec):
        for path in sorted({path for one in reports for path in one.written_paths if path not in one.kept_volumes}):
            yield (
                f"service {name} has written to its shipped files at {path}. It will keep those writes, and {_TIED}; "
                f"if they are disposable, {disposable_writes(spec)}"
            )
    for path in sorted({path for one in reports for path in ending_volumes(one)}):
        if not is_disposable(path, spec.task.container.mounts):
            yield (
                f"service {name} will keep what it writes to its image's VOLUME {path}, and {_TIED}; "
                f"if those files are disposable, add `volumes: [{path}]`"
            )


def _shared_bind_sources(spec: ServiceSpec, replicas: Sequence[Task]) -> Iterator[str]:
    are_together = len(replicas) > 1 and len({task.node_id for task in replicas}) == 1 and replicas[0].node_id
    if not are_together or failover.may_leave(spec):
        return
    if paths := [one.source for one in claims_of(spec).binds.written if not is_only_writer(spec, one.mount)]:
        yield (
            f"the replicas of service {spec.annotations.name} share the bind source {', '.join(paths)} on one node. "
            "They will stay there, also in a drain, unless that is on a network file system; "
            f"if the files are disposable, create the path on the other nodes, and run: {_to_let_it_leave(spec)}"
        )


def _to_let_it_leave(spec: ServiceSpec) -> str:
    return f"flota service update --lost-after 15s {shell_words(spec.annotations.name)}"
