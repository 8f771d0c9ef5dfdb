"""Users' quotas, which cap the CPUs and memory that their stacks reserve.

The sum comes from specs, so that nothing which the managers do on their own can raise it. A deploy is judged as a whole
when it is accepted, and holds its room from then on.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator

from flota.manager.access.permissions import stack_of
from flota.manager.store import Transaction
from flota.specs.constraints import placement_selects
from flota.specs.services.replicas import max_replicas
from flota.specs.stacks.stack_names import allows
from flota.specs.syntax.units import format_cpus, format_size
from flota.specs.task_states import is_terminal
from flota.specs.volumes.writers import is_global
from flota.stacks.difference import merged
from flota.v1.specs_pb2 import ServiceSpec, TaskSpec
from flota.v1.stack_pb2 import StackChange, StackRun
from flota.v1.users_pb2 import Quota, User

# By the name of a field of Quota.
Amounts = Counter[str]
_RESOURCES = {"nano_cpus": (format_cpus, "CPUs", "--max-cpus"), "memory_bytes": (format_size, "memory", "--max-memory")}
_LARGEST = 2**63 - 1


def capped_user(tx: Transaction, name: str) -> User | None:
    """Return the user of this name, if that user has a quota."""
    user = tx.cluster.users.get(name) if tx.cluster is not None else None
    return user if user is not None and user.HasField("quota") else None


def uses(tx: Transaction, users: Iterable[User]) -> dict[str, Quota]:
    """Return what the stacks of each user with a quota reserve, by the user's name."""
    capped = [user for user in users if user.HasField("quota")]
    by_stack = _by_stack(tx, ()) if capped else {}
    found = {}
    for user in capped:
        total = sum((amounts for stack, amounts in by_stack.items() if allows(user.stacks, stack)), Amounts())
        found[user.name] = Quota(**{field: min(total[field], _LARGEST) for field in _RESOURCES})
    return found


def reserved_by(tx: Transaction, user: User) -> Amounts:
    return sum(_by_stack(tx, frozenset(user.stacks)).values(), Amounts())


def refusal(user: User, before: Amounts, after: Amounts) -> str:
    """Return why a sum that has risen is above the user's cap, or ""."""
    for field, (show, word, flag) in _RESOURCES.items():
        if (cap := getattr(user.quota, field)) and after[field] > max(cap, before[field]):
            return (
                f"the stacks of user {user.name} would reserve {show(after[field])} {word}, and the quota is "
                f"{show(cap)}: reserve less, remove a stack, or ask an admin to raise {flag}"
            )
    return ""


def of_spec(tx: Transaction, spec: ServiceSpec) -> Amounts:
    """Return what the service reserves with the most tasks that it may have. A sleeping one can wake at any time."""
    if spec.stopped or not _of_tasks(spec.task, 1):
        return Amounts()
    if is_global(spec):
        return _of_tasks(spec.task, sum(placement_selects(spec, node) for node in tx.nodes))
    if spec.HasField("replicated_job"):
        job = spec.replicated_job
        return _of_tasks(spec.task, min(filter(None, (job.max_concurrent, job.total_completions)), default=1))
    return _of_tasks(spec.task, max_replicas(spec))


def _of_tasks(task: TaskSpec, count: int) -> Amounts:
    return +Amounts({field: getattr(task.resources.reservations, field) * count for field in _RESOURCES})


def _by_stack(tx: Transaction, entries: Collection[str]) -> dict[str, Amounts]:
    """Return the reservations of each stack. During a deploy, the larger of the present and the planned ones count."""
    specs: defaultdict[str, dict[str, ServiceSpec]] = defaultdict(dict)
    one_offs: defaultdict[str, Amounts] = defaultdict(Amounts)
    for service in tx.services:
        if allows(entries, stack := stack_of(service.spec.annotations)):
            specs[stack][service.spec.annotations.name] = service.spec
            for task in tx.tasks.by("service", service.id):
                if task.HasField("one_off") and not is_terminal(task):
                    one_offs[stack] += _of_tasks(task.spec, 1)
    found = {stack: _total(tx, own.values()) for stack, own in specs.items()}
    for record in tx.stacks:
        run = tx.stack_runs.get(record.run_id)
        if run is not None and not run.finished and allows(entries, run.stack):
            planned = _total(tx, _planned(tx, run, specs[run.stack]))
            found[run.stack] = found.get(run.stack, Amounts()) | planned
    return {stack: amounts + one_offs[stack] for stack, amounts in found.items()}


def _total(tx: Transaction, specs: Iterable[ServiceSpec]) -> Amounts:
    return sum((of_spec(tx, spec) for spec in specs), Amounts())


def _planned(tx: Transaction, run: StackRun, present: dict[str, ServiceSpec]) -> Iterator[ServiceSpec]:
    """Yield the stack's specs as they will be after the run."""
    specs, pending = dict(present), set(run.pending_services)
    for batch in filter(None, map(tx.stack_batches.get, run.batch_ids)):
        for change in batch.changes:
            if change.kind == "service" and change.action == StackChange.ACTION_REMOVE:
                specs.pop(change.name, None)
            elif change.HasField("service") and change.name in pending:
                is_partial = change.HasField("fields") and change.name in present
                specs[change.name] = (
                    merged(present[change.name], change.service, change.fields.paths) if is_partial else change.service
                )
    yield from specs.values()
