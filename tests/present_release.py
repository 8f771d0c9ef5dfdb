"""Objects as the present release creates them."""

from typing import Any

from flota.specs.features import LEVEL
from flota.v1.objects_pb2 import Cluster


def new_cluster(id: str = "c", **fields: Any) -> Cluster:
    """Return a cluster at the present feature level. A bare `Cluster()` has level 0, and so lacks every feature."""
    return Cluster(id=id, feature_level=LEVEL, **fields)
