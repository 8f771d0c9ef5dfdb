"""The spec of a service, and of its tasks, in the format of Docker's API (moby api/swagger.yaml).

flota.specs.docker_api.docker_json converts most fields, and this module adds the rest. The inverse conversion is in
flota.docker_api.translation.requests.
"""

from flota.specs.docker_api.docker_json import Json, to_json
from flota.v1 import specs_pb2 as specs


def service_spec(spec: specs.ServiceSpec) -> Json:
    """The spec of POST /services/create."""
    shape = to_json(spec)
    # Use Docker's key order, for human readers.
    front = {key: shape.pop(key) for key in ("Name", "Labels")}
    del shape["TaskTemplate"]
    return front | {"TaskTemplate": task_spec(spec.task), "Mode": service_mode(spec)} | shape


def service_mode(spec: specs.ServiceSpec) -> Json:
    """{"Replicated": {"Replicas": 3}} or one of the three other modes."""
    match spec.WhichOneof("mode"):
        case "global":
            return {"Global": {}}
        case "replicated_job":
            job = spec.replicated_job
            return {"ReplicatedJob": {"MaxConcurrent": job.max_concurrent, "TotalCompletions": job.total_completions}}
        case "global_job":
            return {"GlobalJob": {}}
    replicas = spec.replicated.replicas if spec.replicated.HasField("replicas") else 1
    return {"Replicated": {"Replicas": replicas}}


def task_spec(spec: specs.TaskSpec) -> Json:
    """TaskTemplate of a service, Spec of a task."""
    return to_json(spec) | {"Runtime": "container"}
