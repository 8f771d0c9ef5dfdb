"""Keeps `docker stack deploy` from undoing a rotation. Docker's client resolves a name to its first version."""

import grpc

from flota.docker_api.http import Call
from flota.specs.access.ownership import STACK
from flota.specs.versions import (
    KINDS,
    File,
    age_order,
    full_name,
    later_versions,
    mounted_by,
    name_of,
    owner_of,
    with_number,
)
from flota.v1.control_pb2 import GetConfigRequest, GetSecretRequest
from flota.v1.specs_pb2 import ServiceSpec


async def resolve_external(call: Call, asked: ServiceSpec, stored: ServiceSpec) -> list[str]:
    """Give each external name that `asked` adds its current version, or the later one in `stored`. Returns warnings."""
    stack = asked.annotations.labels.get(STACK)
    if not stack:
        return []
    warnings = []
    for kind in KINDS:
        before, after = mounted_by([stored], kind), mounted_by([asked], kind)
        dropped = [await _current(call, kind, name) for name in with_number(before - after)]
        held: dict[str, File] = later_versions(version for version in dropped if version is not None)
        for reference in getattr(asked.task.container, f"{kind}s"):
            name = getattr(reference, f"{kind}_name")
            current = await _current(call, kind, name) if name not in before else None
            # The stack's own object has the file's content, which wins.
            if current is None or owner_of(current) == stack:
                continue
            version = max(current, held.get(name, current), key=age_order)
            if name_of(version) == name != full_name(version):
                setattr(reference, f"{kind}_name", full_name(version))
                setattr(reference, f"{kind}_id", version.id)
                way_back = f"flota's own commands take {name}.1 for the first version"
                warnings.append(f"the service uses {kind} {full_name(version)}, which has replaced {name} ({way_back})")
    return warnings


async def _current(call: Call, kind: str, name: str) -> File | None:
    try:
        if kind == "secret":
            return (await call.backend.control.GetSecret(GetSecretRequest(secret_id=name, current=True))).secret
        return (await call.backend.control.GetConfig(GetConfigRequest(config_id=name, current=True))).config
    except grpc.aio.AioRpcError as error:
        # The leader reports a bad reference when it checks the service.
        if error.code() not in (grpc.StatusCode.NOT_FOUND, grpc.StatusCode.INVALID_ARGUMENT):
            raise
    return None
