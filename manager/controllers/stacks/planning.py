"""Plans a deploy from the store's state, and tries its changes with the caller's rights."""

import asyncio
import hmac
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

from flota.manager.access.permissions import is_admin, may_read_secret
from flota.manager.controllers.stacks import rotations
from flota.manager.controllers.stacks.added_names import withhold_names
from flota.manager.controllers.stacks.credentials import add_credentials, without_passwords
from flota.manager.controllers.stacks.first_host_access import with_untrusted_commands
from flota.manager.controllers.stacks.history import revisions
from flota.manager.controllers.stacks.rolled_back import polled_images_taken_back
from flota.manager.controllers.stacks.writes import write
from flota.manager.operations import Operation
from flota.manager.operations.admission.admission import Stage, admit_in_steps
from flota.manager.operations.admission.change import Change, changes_in
from flota.manager.operations.admission.image_volumes import keep_one_replica, kept_by_rollback
from flota.manager.operations.admission.proposal import Files, Intent, Origin, Proposal, ShownInPlan
from flota.manager.operations.rules import check_network, check_service
from flota.manager.store import Reader, Store, Transaction
from flota.manager.store.references import INDEX, SECRET_NAME
from flota.rpc.auth.callers import Caller
from flota.rpc.errors import FailedPrecondition, FlotaError, InvalidArgument, NotFound, PermissionDenied, Unavailable
from flota.specs.access.ownership import FINGERPRINT, GENERATED
from flota.specs.errors import BadValue
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.diagnostics import Diagnostic, diagnostic_of, quoting
from flota.specs.messages.error_reasons import refused_change
from flota.specs.rollout.slots import has_failed_for_good
from flota.specs.services.service_tasks import is_scheduled
from flota.specs.stacks.stack_records import is_record
from flota.specs.task_states import is_replica, is_wanted
from flota.specs.versions import (
    full_name,
    name_of,
)
from flota.stacks.additions import apply_additions, withhold_host_network
from flota.stacks.changes import WRITES, deploy_changes, with_hint
from flota.stacks.difference import Baseline
from flota.stacks.label_routes import leave_to_traefik
from flota.stacks.late_keys import withhold
from flota.stacks.lost_writers import LostWriters, undeclared
from flota.stacks.model import MAX_OBJECTS, Stack, StackState
from flota.stacks.older_images import older_images
from flota.stacks.one_shots import run_once
from flota.stacks.plan import DeployPlan, plan
from flota.stacks.records import CONVERGED, MAX_SPEC_BYTES, stack_of, unpack
from flota.stacks.translation.names import IMAGE, NAMESPACE, check_stack_name
from flota.stacks.unapplied import LastRevisions, settle_profiles
from flota.stacks.versions import choose_generated
from flota.v1.objects_pb2 import Config, Network, Secret, Service
from flota.v1.specs_pb2 import SecretSpec, ServiceSpec
from flota.v1.stack_pb2 import DeployInput, StackChange

_RESOLVE_IMAGE = ("always", "changed", "never")


@dataclass(frozen=True)
class Planned:
    """A plan, together with its inputs."""

    stack: Stack
    state: StackState
    plan: DeployPlan
    warnings: list[str]
    # Whether this is a rollback to a revision that was deployed completely. See StackChange.has_run.
    has_run: bool = False
    # Why the deploy is refused, if it would not apply its files.
    refusal: str = ""


@dataclass(frozen=True)
class Refusal:
    """The first change that the managers refuse."""

    kind: str
    name: str
    error: FlotaError

    @property
    def reason(self) -> Diagnostic:
        return quoting(with_hint(self.kind, str(self.error), self.error.reason), diagnostic_of(self.error))


def state_of[M: (Service, Network, Secret, Config)](tables: Store | Transaction, name: str) -> StackState:
    """The objects that have the stack's label."""

    def own(table: Reader[M]) -> dict[str, M]:
        return {each.spec.annotations.name: each for each in table.by("stack", name)}

    configs = {key: config for key, config in own(tables.configs).items() if not is_record(config)}
    return StackState(own(tables.services), own(tables.networks), own(tables.secrets), configs)


def versions_of(state: StackState) -> set[tuple[str, int]]:
    """Return the object versions that a plan depends on, to detect concurrent changes."""
    files: list[Secret | Config] = [*state.secrets.values(), *state.configs.values()]
    return {
        *((each.id, each.spec_version.index) for each in state.services.values()),
        *((each.id, 0) for each in state.networks.values()),
        *((each.id, each.meta.version.index) for each in files),
    }


async def make_plan(
    store: Store,
    op: Operation,
    name: str,
    given: DeployInput,
    logins: Mapping[str, str] | None = None,
    kept: Collection[str] | None = None,
    since: Baseline | None = None,
) -> Planned:
    """Plan a deploy or rollback. Raises FailedPrecondition, InvalidArgument or NotFound.

    `logins` are the registry credentials for a rollback, by service. `kept` is set for an automatic rollback, which
    removes none of these services. `since` is set for a followed stack: only differences from that baseline count.
    """
    resolve_image = given.resolve_image or "always"
    if resolve_image not in _RESOLVE_IMAGE:
        raise InvalidArgument.of("resolve_image", resolve_image, f"allowed are {', '.join(_RESOLVE_IMAGE)}")
    tx = await op.trial()
    warnings: list[str] = []
    if given.HasField("spec"):
        stack = await asyncio.to_thread(Stack.from_message, name, given.spec)
    elif given.HasField("revision"):
        stack, warnings = await _from_revision(store, op, name, given.revision, logins or {})
    else:
        raise InvalidArgument("the request has neither a stack spec nor a revision")
    planner = _Planner(store, op, tx, stack, state_of(store, name), resolve_image, warnings)
    await planner.complete(inherits_logins=given.inherits_logins)
    if given.HasField("spec"):
        return await planner.deploy(prunes=given.prune, since=since)
    if kept is None:
        return await planner.roll_back(given.revision)
    if since is None:
        return await planner.roll_back_automatically(given.revision, kept)
    return await planner.undo_drift(kept, since)


@dataclass
class _Planner:
    """Makes one plan. After `complete`, each kind of change has its method."""

    store: Store
    op: Operation
    tx: Transaction
    stack: Stack
    state: StackState
    resolve_image: str
    warnings: list[str]

    @property
    def _caller(self) -> Caller:
        return self.op.caller_in(self.tx)

    async def complete(self, *, inherits_logins: bool) -> None:
        """Complete the stack with what the caller may have, and validate it."""
        stack, services = self.stack, self.state.services
        await add_credentials(self.tx, self._caller, stack, self.state, inherits_logins=inherits_logins)
        if not is_admin(self._caller):
            self.warnings += withhold_host_network(stack, services)
        self.warnings += await withhold_names(self.store, self._caller, stack, services)
        # Work that grows with the stack's size runs in a thread, because the event loop sends Raft heartbeats.
        self.warnings += await asyncio.to_thread(apply_additions, stack, services)
        self.warnings += await asyncio.to_thread(leave_to_traefik, stack, services)
        await asyncio.to_thread(_check, stack)

    async def deploy(self, *, prunes: bool, since: Baseline | None) -> Planned:
        """Plan the deploy of files or of a commit."""
        refusal = await self._admit_files()
        self.warnings += await asyncio.to_thread(settle_profiles, self.stack, self.state)
        self.warnings += await asyncio.to_thread(withhold, self.stack, self.state)
        resolution = await rotations.resolve_external(self.store, self._caller, self.stack, self.state)
        rules = partial(plan, prune=prunes, since=since, undoes_additions=since is not None and since.undoes_drift)
        made = await self._plan(rules, replace(self.state, converts_to_jobs=True), resolution)
        try:
            refusal = refusal or await self._admit_plan(made, Intent.DEPLOY)
        except FailedPrecondition as error:
            raise type(error)(diagnostic_of(error) + f"; nothing of stack {self.stack.name} was changed") from None
        return Planned(self.stack, self.state, made, self.warnings, refusal=refusal)

    async def roll_back(self, revision: int) -> Planned:
        """Plan a user's rollback, which also takes followed images back."""
        rules = partial(plan, prune=True, keep_objects=True, leaves_jobs=True)
        seen = self._state_without(await self._keep_files())
        made = await self._plan(rules, seen, await rotations.resolve_rollback(self.store, self.stack))
        refusal = await self._admit_plan(made, Intent.STACK_ROLLBACK)
        self.warnings += older_images(made, self.state.services)
        self.warnings += polled_images_taken_back(made, self.state.services)
        return Planned(self.stack, self.state, made, self.warnings, self._was_completed(revision), refusal)

    async def roll_back_automatically(self, revision: int, kept: Collection[str]) -> Planned:
        """Plan the return of a followed stack to its last good commit."""
        _keep_followed_digests(self.stack, self.state)
        rules = partial(plan, prune=True, keep_objects=True, leaves_jobs=True, undoes_additions=True)
        resolution = await rotations.resolve_rollback(self.store, self.stack)
        made = await self._plan(rules, self._state_without(kept), resolution)
        has_run, refusal = self._was_completed(revision), await self._admit_plan(made, Intent.GIT_ROLLBACK)
        return Planned(self.stack, self.state, made, self.warnings, has_run, refusal)

    async def undo_drift(self, kept: Collection[str], since: Baseline) -> Planned:
        """Plan the undoing of changes by hand. It restores the running commit, so it also restores that one's jobs."""
        _keep_followed_digests(self.stack, self.state)
        rules = partial(plan, prune=True, keep_objects=True, undoes_additions=True, since=since)
        resolution = await rotations.resolve_drift(self.store, self.stack, self.state)
        made = await self._plan(rules, self._state_without(kept), resolution)
        refusal = await self._admit_plan(made, Intent.GIT_ROLLBACK)
        return Planned(self.stack, self.state, made, self.warnings, refusal=refusal)

    async def _keep_files(self) -> set[str]:
        """Let a rollback keep the files in VOLUMEs. Return the services that it must not remove."""
        targets, kept = {spec.annotations.name: spec for spec in self.stack.services}, set()
        for name, service in self.state.services.items():
            if name in targets:
                self.warnings += keep_one_replica(self.store, service, targets[name])
            elif warnings := kept_by_rollback(self.store, service):
                self.warnings += warnings
                kept.add(name)
            await asyncio.sleep(0)
        return kept

    def _state_without(self, kept: Collection[str]) -> StackState:
        """Return the state for a revision, without the kept services that it lacks. No plan can then remove these."""
        hidden = set(kept) - {spec.annotations.name for spec in self.stack.services}
        services = {name: service for name, service in self.state.services.items() if name not in hidden}
        return replace(self.state, services=services)

    async def _plan(
        self, rules: Callable[..., DeployPlan], seen: StackState, resolution: rotations.Resolution
    ) -> DeployPlan:
        """Complete `seen`, a copy of the state, as the caller may see it. Then compare the stack with it."""
        store, stack, services = self.store, self.stack, self.state.services
        seen.secrets, unreadable = _as_seen_by(self._caller, self.state.secrets)
        seen.all_networks = {network.id: network for network in store.networks}
        seen.resolved = resolution.versions
        seen.untrusted_commands = with_untrusted_commands(self.tx, stack, services)
        for spec in stack.secrets:
            if (name := spec.annotations.name) in unreadable and not spec.generate_length:
                text = f"the content of secret {name} is not compared with the file: your role may not read it"
                self.warnings.append(text)
            elif spec.data and GENERATED in spec.annotations.labels:
                # Only a take-over sends the source of a generated secret.
                kept = seen.secrets.get(choose_generated(name, seen.secrets, ()).name)
                if kept is not None and kept.spec.data != spec.data:
                    self.warnings.append(
                        f"secret {name} exists and keeps its value, which is not the one that Docker has used; "
                        f"to store that one, first run: flota secret rm {shell_words(kept.spec.annotations.name)}"
                    )
        self.warnings += resolution.warnings
        tasks = {name: store.tasks.by("service", service.id) for name, service in services.items()}
        nodes = {node.id: node for node in store.nodes}
        past = store.stack_revisions.by("stack", stack.name)
        # Never prune the secrets that a followed stack uses as credentials. No Compose file declares them, and their
        # content cannot be read back.
        credentials = {name for name, secret in self.state.secrets.items() if _is_followed_with(store, secret)}

        def same_secret(stored: Secret, spec: SecretSpec) -> bool:
            return stored.spec.annotations.name in unreadable or hmac.compare_digest(stored.spec.data, spec.data)

        def work() -> DeployPlan:
            seen.tasks = {name: sum(map(is_wanted, filter(is_replica, own))) for name, own in tasks.items()}
            jobs = run_once(stack.services) & {name for name, one in services.items() if not is_scheduled(one)}
            seen.failed_jobs = {name for name in jobs if has_failed_for_good(services[name], tasks[name], nodes)}
            return rules(
                stack,
                seen,
                keep_secrets=credentials,
                revisions=past,
                resolve_image=self.resolve_image,
                same_secret=same_secret,
            )

        made = replace(await asyncio.to_thread(work), pinned_versions=tuple(resolution.pinned))
        return await asyncio.to_thread(without_passwords, made, self._caller, self.state)

    async def _admit_files(self) -> str:
        past = revisions(self.store, self.stack.name)
        last = await asyncio.to_thread(LastRevisions.before, self.stack, self.state, past)
        files = Files(self.stack, self.state, past, last)
        proposal = Proposal(self.tx, self.op, Origin(Intent.DEPLOY), files=files, warnings=self.warnings)
        return await _shown_refusal(Stage.FILES, proposal)

    async def _admit_plan(self, made: DeployPlan, intent: Intent) -> str:
        changes, lost = await asyncio.to_thread(_services_in, made, self.state)
        proposal = Proposal(
            self.tx,
            self.op,
            Origin(intent),
            changes,
            lost=lost,
            plan=(made, self.state),
            stack=self.stack,
            warnings=self.warnings,
        )
        return await _shown_refusal(Stage.PLAN, proposal)

    def _was_completed(self, number: int) -> bool:
        past = self.store.stack_revisions.by("stack", self.stack.name)
        return any(one.number == number and one.outcome in ("", CONVERGED) and not one.incomplete for one in past)


async def _shown_refusal(stage: Stage, proposal: Proposal) -> str:
    """Return the refusals that are shown with the plan, or "". Raises any other."""
    try:
        await admit_in_steps(stage, proposal)
    except ShownInPlan as refusal:
        return str(refusal)
    return ""


def _services_in(made: DeployPlan, state: StackState) -> tuple[list[Change], LostWriters]:
    """Return the plan's changes of services, and the services that it keeps although the files have lost them."""
    changes = []
    for step in made.changes:
        if isinstance(step.spec, ServiceSpec):
            changes.append(Change(state.services.get(step.name), Service(spec=step.spec)))
        elif (step.kind, step.action) == ("service", "remove"):
            changes.append(Change(state.services[step.name], None))
    steps = (step for step in made.steps if step.kind == "service")
    handled = {step.name for step in steps if step.declared is not None or step.action != "keep"}
    return changes, LostWriters(undeclared(state.services.values(), handled))


def _is_followed_with(store: Store, secret: Secret) -> bool:
    return any(store.followed_stacks.count(INDEX, (SECRET_NAME, name)) for name in (full_name(secret), name_of(secret)))


async def _from_revision(
    store: Store, op: Operation, name: str, number: int, logins: Mapping[str, str]
) -> tuple[Stack, list[str]]:
    stored = next((each for each in revisions(store, name) if each.number == number), None)
    revision = await asyncio.to_thread(unpack, stored.content) if stored is not None else None
    if stored is None or revision is None:
        raise NotFound(f"stack {name} has no revision {number} (flota stack history {shell_words(name)})")
    stack = await asyncio.to_thread(stack_of, name, revision)
    stack.source = stored.compose if stored.HasField("compose") else None
    running = {}
    for spec in stack.services:
        spec.task.container.registry_auth = logins.get(spec.annotations.name, "")
        service = store.services.by_name(spec.annotations.name)
        if service is not None and service.spec.annotations.labels.get(IMAGE) == spec.task.container.image:
            running[spec.annotations.name] = service.spec
        await asyncio.sleep(0)
    return stack, await op.pin_images(stack.services, fallback=running)


def _keep_followed_digests(stack: Stack, state: StackState) -> None:
    for spec in stack.services:
        service = state.services.get(spec.annotations.name)
        if service is None or not spec.HasField("follow_image"):
            continue
        running = service.spec.task
        if running.container.image.partition("@")[0] == spec.task.container.image.partition("@")[0]:
            spec.task.container.image = running.container.image
            del spec.task.placement.platforms[:]
            spec.task.placement.platforms.extend(running.placement.platforms)


def _as_seen_by(caller: Caller, secrets: Mapping[str, Secret]) -> tuple[dict[str, Secret], set[str]]:
    """Redact the content and fingerprint of secrets that the caller may not read. Also return those secrets' names."""
    seen, unreadable = dict(secrets), set()
    for name, secret in secrets.items():
        if not may_read_secret(caller, secret):
            unreadable.add(name)
            spec = SecretSpec(annotations=secret.spec.annotations, template_driver=secret.spec.template_driver)
            spec.annotations.labels.pop(FINGERPRINT, None)
            seen[name] = Secret(id=secret.id, meta=secret.meta, spec=spec)
    return seen, unreadable


def check_name(name: str) -> None:
    """Validate a stack name. Raises InvalidArgument."""
    try:
        check_stack_name(name)
    except BadValue as error:
        raise InvalidArgument(error.of("stack name")) from None


def check_services(name: str, specs: Sequence[ServiceSpec]) -> None:
    """Validate some services of a stack, as its plan would. Raises InvalidArgument."""
    _check(Stack(name, list(specs)))


def _check(stack: Stack) -> None:
    """Validate the stack's size, names, labels and specs before planning. Raises InvalidArgument."""
    check_name(stack.name)
    if (count := len(stack.specs)) > MAX_OBJECTS:
        raise InvalidArgument(f"stack {stack.name} has {count:,} objects: at most {MAX_OBJECTS:,} are allowed")
    if sum(spec.ByteSize() for specs in (stack.services, stack.networks) for spec in specs) > MAX_SPEC_BYTES:
        raise InvalidArgument(
            f"the services and networks of stack {stack.name} have more than {MAX_SPEC_BYTES >> 20} MiB: "
            "split the stack, or move long values into configs"
        )
    for kind, check in (("service", check_service), ("network", check_network), ("secret", None), ("config", None)):
        specs = getattr(stack, f"{kind}s")
        names = Counter(spec.annotations.name for spec in specs)
        for spec in specs:
            name = spec.annotations.name
            if not name or names[name] > 1:
                raise InvalidArgument.of(f"{kind} name", name, "each one in a stack needs a name of its own")
            if spec.annotations.labels.get(NAMESPACE) != stack.name:
                raise InvalidArgument(f"{kind} {name}: it needs the label {NAMESPACE}={stack.name}")
            try:
                if check is not None:
                    check(spec)
            except FlotaError as error:
                raise type(error)(f"{kind} {name}: {error}") from None


async def refusal_of(tx: Transaction, op: Operation, planned: Planned) -> Refusal | None:
    """Return why the plan would be refused. If it would not be, `tx` has its changes afterwards."""
    if planned.refusal:
        return Refusal("stack", planned.stack.name, FailedPrecondition(planned.refusal))
    changes = await asyncio.to_thread(deploy_changes, planned.plan, planned.stack)
    return await first_refusal(tx, op, planned.stack.name, changes)


async def first_refusal(tx: Transaction, op: Operation, stack: str, changes: Sequence[StackChange]) -> Refusal | None:
    """Apply the changes in a trial transaction, which is never committed, and return the first refusal."""
    for change in changes:
        if change.action not in WRITES:
            continue
        try:
            await op.attempt(tx, partial(write, op=op, change=change))
        except Unavailable:
            raise
        except FlotaError as error:
            # An object that is in use now may be unused by the time its removal runs.
            if not change.may_fail or isinstance(error, PermissionDenied):
                return Refusal(change.kind, change.name, error)
        await asyncio.sleep(0)
    intent = Intent.STACK_ROLLBACK if any(change.goes_back for change in changes) else Intent.DEPLOY
    written = await asyncio.to_thread(changes_in, tx)
    try:
        await admit_in_steps(Stage.RESULT, Proposal(tx, op, Origin(intent), written))
    except FailedPrecondition as error:
        kind, name, why = refused_change(error.names, str(error)) or ("stack", stack, str(error))
        return Refusal(kind, name, FailedPrecondition(why))
    return None
