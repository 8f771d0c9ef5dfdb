"""Problems of standbys: the nodes that keep a copy of a service's volume."""

from flota.manager.dispatcher.images.service_copies import standbys
from flota.manager.problems.model import WARNING, Code, Findings, View, whole_swarm
from flota.specs.node_names import node_name

STANDBY_LACKS_IMAGE = Code(
    "standby-lacks-image",
    "copies",
    WARNING,
    meaning="A node keeps a copy of a service's volume, but gets the service's image neither from another node nor "
    "from the registry. After a failover the service could not start there.",
    remedy="Remove the cause that the problem names. For an expired login, run `flota login` and `flota service update "
    "--with-registry-auth SERVICE`. The managers try again every minute.",
    # A node that is failing causes errors before it is known to be down.
    delay=30,
)


@whole_swarm(every=0)
def standby_lacks_image(view: View) -> Findings:
    store, missing = view.store, view.facts.missing_standby_images()
    if missing is None:
        writers = ((store.services.by_name(name), nodes) for name, nodes in standbys(store).items())
        missing = {(service.id, node_id): "" for service, nodes in writers if service for node_id in nodes}
    for (service_id, node_id), error in missing.items():
        service, node = store.services.get(service_id), store.nodes.get(node_id)
        if service is None or node is None:
            continue
        if not error:
            yield STANDBY_LACKS_IMAGE.undecided(service, node_id)
            continue
        name = service.spec.annotations.name
        text = f"standby node {node_name(node)} could not start service {name}, because it lacks an image: {error}"
        fix = (
            f"remove the cause, or log in to the registry again; then: flota service update --with-registry-auth {name}"
        )
        yield STANDBY_LACKS_IMAGE.problem(service, text, fix, part=node_id)
