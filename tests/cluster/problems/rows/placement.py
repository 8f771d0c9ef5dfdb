"""Rows for where tasks run."""

from tests.cluster.problems.frame import IN_PROCESS, row

ON_M1 = "node.hostname==m1"


@row("service-concentrated", IN_PROCESS, "crowded", "service crowded has 2 of its 2 replicas on m1")
def replicas_on_one_node(scene):
    scene.service("crowded", "--replicas", "2", "--constraint", ON_M1)
    scene.flota("service", "update", "-d", "--constraint-rm", ON_M1, "crowded")
    yield


@row("affinity-broken", IN_PROCESS, "shy", "service shy must run apart from loud", shows="a service it avoids")
def affinity_that_no_node_meets(scene):
    for name in ("loud", "shy"):
        scene.service(name, "--constraint", ON_M1)
    scene.flota("service", "update", "-d", "--constraint-add", "service.loud==other-node", "shy")
    yield
    scene.flota("service", "update", "-d", "--constraint-rm", ON_M1, "shy")
