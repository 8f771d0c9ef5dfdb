"""Parts that many of Docker's JSON objects share."""

from typing import Any

from flota.specs.docker_api.values import time_of
from flota.v1 import types_pb2 as types

type Json = dict[str, Any]


def some(**values: Any) -> Json:
    """The fields that are not empty; Docker omits the others, too."""
    return {key: value for key, value in values.items() if value not in (None, "", [], {}, ())}


def head(obj: Any) -> Json:
    """The first fields of every stored object."""
    return {
        "ID": obj.id,
        "Version": {"Index": obj.meta.version.index},
        "CreatedAt": time_of(obj.meta, "created_at"),
        "UpdatedAt": time_of(obj.meta, "updated_at"),
    }


def named(annotations: types.Annotations) -> Json:
    """The first fields of every spec."""
    return {"Name": annotations.name, "Labels": dict(annotations.labels)}
