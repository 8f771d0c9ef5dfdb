"""Limits the size of a new service spec, and the work of its templates.

A spec that is stored already may exceed these limits. It can be changed in any way that does not add to the excess.
"""

from collections import Counter

from flota.manager.store import Transaction
from flota.rpc.errors import InvalidArgument
from flota.specs.services.task_templates import takes_at_most, templates_of
from flota.v1.objects_pb2 import Service
from flota.v1.specs_pb2 import ServiceSpec

# A change writes a spec four times: twice in the service, and twice in its history. That must fit into a transaction.
MAX_SPEC_BYTES = 256 << 10
MAX_TEMPLATE_STEPS = 100_000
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
    raise InvalidArgument(
        f"the service's spec is too large: it has {size:,} bytes, at most {MAX_SPEC_BYTES:,} are allowed; "
        "put large values into configs or secrets"
    )


def check_template_work(tx: Transaction, spec: ServiceSpec, stored: Service | None) -> None:
    """Raise InvalidArgument if the templates of one task can take too many steps. References must be resolved."""
    templates = _templates(tx, spec)
    if _is_within_limit(templates, spec):
        return
    for known in _stored_specs(tx, stored):
        if templates <= _templates(tx, known) and not _is_within_limit(templates, known):
            return
    raise InvalidArgument(
        f"the templates of service {spec.annotations.name} can take more than {MAX_TEMPLATE_STEPS:,} steps "
        "for a task: use shorter loops and texts"
    )


def _stored_specs(tx: Transaction, stored: Service | None) -> list[ServiceSpec]:
    if stored is None:
        return []
    history = tx.histories.get(stored.id)
    revisions = history.revisions if history is not None else ()
    return [stored.spec, stored.previous_spec, *(revision.spec for revision in revisions)]


def _templates(tx: Transaction, spec: ServiceSpec) -> Counter[str]:
    texts = templates_of(spec.task, lambda id: tx.secrets.get(id) or tx.configs.get(id))
    return Counter(text for text in texts if "{{" in text)


def _is_within_limit(templates: Counter[str], spec: ServiceSpec) -> bool:
    return takes_at_most(MAX_TEMPLATE_STEPS, templates.elements(), spec.annotations.labels)
