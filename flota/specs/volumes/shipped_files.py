"""Says which tasks keep their writes to shipped files in an implicit volume. Pure.

Shipped files are a writable image mount. Tasks that run side by side have their own copies instead, and tie nothing.
"""

from collections.abc import Iterable

from flota.specs.services.replicas import has_one_replica
from flota.specs.services.service_tasks import is_job
from flota.specs.volumes.claims import Kind, claims_of
from flota.specs.volumes.copies import is_copied
from flota.specs.volumes.image_volumes import is_shipped, target_of
from flota.specs.volumes.writers import starts_first
from flota.v1.objects_pb2 import Service
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import Mount

READ_ONLY = "add `:ro` and a tmpfs at the folder that it writes to"
WRITE_A_COPY = "if its entrypoint fills a variable into such a file, let it write a copy instead"
_PLACEHOLDERS = frozenset({".ds_store", ".empty", ".git-keep", ".gitignore", ".gitkeep", ".keep", ".placeholder"})
_NOTES = frozenset({"readme", "readme.md", "readme.txt"})


def is_placeholder(name: str, *, is_written: bool) -> bool:
    """Whether a file exists only to keep its folder in git. A README counts if a service writes to the folder."""
    return name.lower() in _PLACEHOLDERS or (is_written and name.lower() in _NOTES)


def may_offer_cache(spec: ServiceSpec) -> bool:
    """Whether `lost_after` would make the implicit volumes caches, and put no other data at risk.

    It also lets a task leave a bind source or a device behind, and start beside a lost writer of a share.
    """
    has_only_plain = all(claim.kind is Kind.PLAIN for claim in claims_of(spec).written)
    return has_only_plain and not any(map(is_copied, spec.task.container.mounts))


def disposable_writes(spec: ServiceSpec) -> str:
    """Say how the writes stop tying the service to one node and task."""
    return f"add `x-flota: {{lost_after: 15s}}`, or {READ_ONLY}" if may_offer_cache(spec) else READ_ONLY


def lasting_writes(path: str) -> str:
    """Say how the writes get into a named volume. Such a volume is always mounted as a folder."""
    return (
        f"if {path} is a folder, replace its mount with a new named volume (volumes: [NAME:{path}]), which receives "
        "the files, and which no deploy updates; a single file must be moved into a folder with a named volume"
    )


def shipped_at(path: str, mounts: Iterable[Mount]) -> Mount | None:
    """Return the writable image mount whose target is the path."""
    return next((mount for mount in mounts if is_shipped(mount) and target_of(mount) == path), None)


def keeps_shipped_files(spec: ServiceSpec) -> bool:
    """Whether the service has shipped files, and runs one task at a time."""
    if not any(map(is_shipped, spec.task.container.mounts)) or is_job(Service(spec=spec)):
        return False
    return has_one_replica(spec) and not spec.canary.steps and not starts_first(spec, spec.update)
