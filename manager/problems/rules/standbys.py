"""Problems of standbys: the nodes that keep a copy of a service's volume."""

from flota.manager.dispatcher.images.service_copies import standbys
from flota.manager.eligibility.eligibility import next_task, why_excluded
from flota.manager.problems.model import WARNING, AsyncFindings, Code, View, each, whole_swarm
from flota.manager.volumes.copies.plan import groups, is_ready
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.diagnostics import Wording, offer
from flota.specs.nodes.node_names import node_name
from flota.specs.volumes.copies import is_copied
from flota.v1.objects_pb2 import Node, Service
from flota.v1.problems_pb2 import Problem
from flota.v1.types_pb2 import NodeAvailability

STANDBY_CANNOT_START = Code(
    "standby-cannot-start",
    "copies",
    WARNING,
    meaning="A node keeps a copy of a service's volume, but the service could not start there after a failover. "
    "Either the node cannot get the image, is not active, is excluded by the service's placement, or is too small for "
    "the service's reservations. For a node that is not active, the problem stays pending.",
    remedy="For an expired login, run `flota login` and `flota service update --with-registry-auth SERVICE`.",
    # A node that is failing causes errors before it is known to be down.
    delay=30,
)


@whole_swarm(every=0)
async def standby_cannot_start(view: View) -> AsyncFindings:
    store, missing = view.store, view.facts.missing_standby_images()
    async for name, node_ids in each(standbys(store).items()):
        service = store.services.by_name(name)
        if service is None or not any(map(is_copied, service.spec.task.container.mounts)):
            continue
        tasks = {
            copy.node_id: next_task(service, group.slot, group.node_id)
            for group in groups([service], store)
            for copy in group.homes[0].copies
        }
        for node in filter(is_ready, filter(None, map(store.nodes.get, sorted(node_ids)))):
            image_error = "" if missing is None else missing.get((service.id, node.id))
            excluded = why_excluded(tasks.get(node.id) or next_task(service), node, store)
            if problem := _problem(service, node, excluded, image_error or ""):
                yield problem
            elif image_error is not None:
                yield STANDBY_CANNOT_START.undecided(service, node.id)


def _problem(service: Service, node: Node, excluded: str, image_error: str) -> Problem | None:
    name, hostname = service.spec.annotations.name, node_name(node)
    is_maintenance = False
    fix: Wording
    if excluded:
        reason, fix = excluded, f"allow the service on {hostname}, or add a node that may run it"
    elif image_error:
        reason = f"it lacks an image: {image_error}"
        fix = (
            "remove the cause, or log in to the registry again; then: "
            f"flota service update --with-registry-auth {shell_words(name)}"
        )
    elif node.spec.availability != NodeAvailability.NODE_AVAILABILITY_ACTIVE:
        reason, fix = "it is not active", offer(f"flota node update --availability active {shell_words(hostname)}")
        is_maintenance = True
    else:
        return None
    text = f"standby node {hostname} could not start service {name}, because {reason}"
    return STANDBY_CANNOT_START.problem(service, text, fix, part=node.id, pending=is_maintenance)
