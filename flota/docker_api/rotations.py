"""Keeps `docker stack deploy` from undoing a rotation. Docker's client resolves a name to its first version."""

from flota.docker_api.http import Call
from flota.specs.ownership import STACK
from flota.specs.versions import KINDS, File, age_order, full_name, later_versions, mounted_by, owner_of, with_number
from flota.v1.control_pb2 import GetConfigRequest, GetSecretRequest
from flota.v1.specs_pb2 import ServiceSpec


async def keep_versions(call: Call, asked: ServiceSpec, stored: ServiceSpec) -> list[str]:
    """Where an external name in `asked` would replace its own later version, keep that version. Returns warnings."""
    stack = asked.annotations.labels.get(STACK)
    if not stack:
        return []
    warnings = []
    for kind in KINDS:
        before, after = mounted_by([stored], kind), mounted_by([asked], kind)
        dropped = [await _find(call, kind, name) for name in with_number(before - after)]
        for name, held in later_versions(dropped).items():
            first = await _find(call, kind, name) if name in after - before else None
            # The stack's own object has the file's content, which wins.
            if first is None or owner_of(first) == stack or age_order(held) < age_order(first):
                continue
            for reference in getattr(asked.task.container, f"{kind}s"):
                if getattr(reference, f"{kind}_name") == name:
                    setattr(reference, f"{kind}_name", full_name(held))
                    setattr(reference, f"{kind}_id", held.id)
            warnings.append(f"the service keeps {kind} {full_name(held)}, which has replaced {name}")
    return warnings


async def _find(call: Call, kind: str, name: str) -> File:
    if kind == "secret":
        return (await call.backend.control.GetSecret(GetSecretRequest(secret_id=name))).secret
    return (await call.backend.control.GetConfig(GetConfigRequest(config_id=name))).config
