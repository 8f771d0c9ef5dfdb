"""Sets the feature level of a test's swarm."""

import copy


def set_level(swarm, level):
    cluster = copy.deepcopy(swarm.cluster.store.cluster)
    cluster.feature_level = level
    swarm.run(swarm.cluster.put(cluster))
