"""Limits the size of a new service spec, and the work of its templates and patterns.

A spec that is stored already may exceed these limits. It can be changed in any way that does not add to the excess.
"""

from collections import Counter
from collections.abc import Sequence

from flota.manager.access.permissions import stack_of
from flota.manager.store import Transaction
from flota.rpc.errors import InvalidArgument
from flota.specs.limits import MAX_SPEC_BYTES, spec_too_large
from flota.specs.logs.log_patterns import pattern_refusal
from flota.specs.services.task_templates import (
    FIELD_STEPS,
    NAME_STEPS,
    example_task,
    exempting,
    field_templates,
    name_templates,
    takes_at_most,
)
from flota.v1.objects_pb2 import Service
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import Driver

_TEMPLATES = (
    (name_templates, NAME_STEPS, "hostname and mount sources"),
    (field_templates, FIELD_STEPS, "variables, mounts and log options"),
)
# A spec at the limit may still grow by this much, for more replicas, another image or a new registry login.
_SMALL_CHANGE = 4 << 10
# No release has stored a spec of this size, and a series of small changes ends here.
_CEILING = 768 << 10


def check_size(tx: Transaction, spec: ServiceSpec, stored: Service | None) -> None:
    """Raise InvalidArgument if the spec is too large."""
    size = spec.ByteSize()
    if size <= MAX_SPEC_BYTES:
        return
    if any(size <= min(known.ByteSize() + _SMALL_CHANGE, _CEILING) for known in _stored_specs(tx, stored)):
        return
    raise InvalidArgument(spec_too_large(size))


def record_template_limits(tx: Transaction, changed: Service, stored: Service | None) -> None:
    """Limit the steps of the service's templates from now on, except for those that are stored already."""
    if not changed.HasField("template_limits"):
        changed.template_limits.CopyFrom(exempting(_stored_specs(tx, stored)))


def restore_template_limits(tx: Transaction, service: Service) -> None:
    """Limit the templates of a service that a rollback creates again, unless they may predate the limits."""
    revisions = tx.stack_revisions.by("stack", stack_of(service.spec.annotations))
    is_new = bool(revisions) and all(revision.limits_templates for revision in revisions)
    if is_new and all(_is_within_limit(steps, of(service.spec.task), service.spec) for of, steps, _ in _TEMPLATES):
        service.template_limits.SetInParent()


def check_templates_and_patterns(tx: Transaction, spec: ServiceSpec, stored: Service | None) -> None:
    """Raise InvalidArgument if a task's templates take too many steps, or RE2 cannot match a pattern of its log."""
    known = _stored_specs(tx, stored)
    for templates_in, steps, where in _TEMPLATES:
        templates = templates_in(spec.task)
        if _is_within_limit(steps, templates, spec):
            continue
        kept = (one for one in known if Counter(templates) <= Counter(templates_in(one.task)))
        if all(_is_within_limit(steps, templates, one) for one in kept):
            raise InvalidArgument(
                f"the templates in the {where} of service {spec.annotations.name} take more than {steps:,} steps "
                "for a task: use shorter loops and texts"
            )
    check_log_patterns(spec.task.log_driver, [one.task.log_driver for one in known])


def check_log_patterns(driver: Driver, known: Sequence[Driver]) -> None:
    """Raise InvalidArgument if RE2 cannot match a new pattern."""
    if why := pattern_refusal(driver, known):
        raise InvalidArgument(why)


def _stored_specs(tx: Transaction, stored: Service | None) -> list[ServiceSpec]:
    if stored is None:
        return []
    history = tx.histories.get(stored.id)
    revisions = history.revisions if history is not None else ()
    return [stored.spec, stored.previous_spec, *(revision.spec for revision in revisions)]


def _is_within_limit(steps: int, templates: tuple[str, ...], spec: ServiceSpec) -> bool:
    if not templates:
        return True
    return takes_at_most(steps, templates, example_task(Service(), 1, spec=spec))
