"""Protections that are enabled by default in a new swarm, but not yet enabled in an upgraded swarm.

An upgrade never enables them automatically, because they change how running services behave. `flota upgrade` finds them
by their code prefix, `protection-`.
"""

from flota.manager.problems.model import ADVICE, SWARM, WARNING, AsyncFindings, Code, Findings, View, each, whole_swarm
from flota.specs.messages.problems import PROTECTION
from flota.specs.networks.node_reach import TUNNEL_PORT, is_hidden, is_inside
from flota.specs.volumes.writers import on_loss, written_alone

_MAX_NAMES = 5

VOLUMES = Code(
    f"{PROTECTION}volumes",
    "swarm",
    WARNING,
    meaning="The swarm was created before release 0.2.0, and nobody has chosen what the only writer of a volume does "
    "when its node is lost. Until then its task starts on another node with an empty volume, or becomes a second "
    "writer of a shared one. This is only advice while no service has such a volume.",
    remedy="Run `flota swarm update --volume-on-loss wait`, or choose `empty` to keep the old behaviour.",
)
TUNNELS = Code(
    f"{PROTECTION}tunnels",
    "network",
    WARNING,
    meaning="The swarm was created before release 0.2.0 and has nodes with public addresses, but nobody has chosen "
    "whether they use tunnels. Until then, networks that are not encrypted cross the internet in clear text.",
    remedy=f"Open UDP {TUNNEL_PORT} between the nodes and run `flota swarm update --node-tunnels optional`, or choose "
    "`off` to keep plain VXLAN.",
)


@whole_swarm("cluster", "service")
async def unprotected_volumes(view: View) -> AsyncFindings:
    cluster = view.store.cluster
    if cluster is None or cluster.spec.volume_on_loss:
        return
    names = [
        service.spec.annotations.name
        async for service in each(view.store.services)
        if any(not on_loss(mount, cluster.spec) for mount in written_alone(service).mounts)
    ]
    more = f" and {len(names) - _MAX_NAMES} more" if len(names) > _MAX_NAMES else ""
    exposed = f": {', '.join(sorted(names)[:_MAX_NAMES])}{more}" if names else ""
    text = f"a service whose node is lost starts on an empty volume, or writes twice to a shared one{exposed}"
    fix = "flota swarm update --volume-on-loss wait"
    yield VOLUMES.problem(SWARM, text, fix, severity=WARNING if names else ADVICE)


@whole_swarm("cluster", "node")
def unencrypted_traffic(view: View) -> Findings:
    cluster, nodes = view.store.cluster, view.store.nodes
    if cluster is None or cluster.spec.node_tunnels or len(nodes) < 2:
        return
    if any(node.description.hostname and not is_inside(node) and not is_hidden(node) for node in nodes):
        fix = f"open UDP {TUNNEL_PORT} between the nodes, then: flota swarm update --node-tunnels optional"
        text = "tunnels are off, so plain networks are not encrypted between public addresses"
        yield TUNNELS.problem(SWARM, text, fix)
