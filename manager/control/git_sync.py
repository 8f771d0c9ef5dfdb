"""The RPCs for stacks that follow a Git repository. controllers/git_sync/ implements them."""

import asyncio
import base64
import binascii
import copy
import hashlib
import hmac
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from flota.integrations.git import GitError
from flota.manager.access.owners import caller_of
from flota.manager.access.permissions import check_stack, is_admin
from flota.manager.clocks.clock import timestamp
from flota.manager.control.base import ControlBase
from flota.manager.control.stacks import checked_plan
from flota.manager.controllers.git_sync import commits
from flota.manager.controllers.git_sync.loop import FollowedStacks
from flota.manager.controllers.git_sync.read_requests import read_request
from flota.manager.controllers.git_sync.repository import Repositories, queue_of
from flota.manager.controllers.stacks import history
from flota.manager.controllers.stacks.admission import plan_to_submit
from flota.manager.controllers.stacks.planning import check_name
from flota.manager.controllers.stacks.supplied_inputs import CommitInputs, InputCheck
from flota.manager.operations import Operation
from flota.manager.operations.swarm import git_sync
from flota.manager.store.versions import secret_in_effect
from flota.rpc.auth.callers import current_caller
from flota.rpc.errors import FailedPrecondition, InvalidArgument, NotFound, PermissionDenied, Unsupported
from flota.specs.access.passwords import MASK, without_login
from flota.specs.errors import SpecError
from flota.specs.ids import new_id
from flota.specs.messages.diagnostics import diagnostic_of
from flota.specs.recovery import is_isolated
from flota.specs.rules.git_sync import check_follow
from flota.specs.stacks.git_sync import short
from flota.v1 import following_pb2 as api
from flota.v1.following_pb2 import StackWebhookRequest
from flota.v1.stack_pb2 import DeployInput, StackPlan


class GitSync(ControlBase):
    """The Git sync RPCs. The manager sets `followed` at startup."""

    followed: FollowedStacks | None = None

    async def FollowStack(self, request: api.FollowStackRequest, context: Any) -> api.FollowStackResponse:
        """Raises InvalidArgument (also for a branch that cannot be read), NotFound (a secret), PermissionDenied."""
        with self._operations.begin(current_caller()) as op:
            spec, _ = await self._readable(request, op)
            stack = await op.commit(lambda tx: git_sync.follow(tx, op, request.name, spec, request.env_file_values))
        return api.FollowStackResponse(stack=self._with_progress(stack))

    async def PlanFollowing(self, request: api.FollowStackRequest, context: Any) -> api.PlanFollowingResponse:
        """Raises the errors of FollowStack, and FailedPrecondition if the newest commit has no valid stack."""
        with self._operations.begin(current_caller()) as op:
            spec, head = await self._readable(request, op)
            tx = await op.trial()
            stack = git_sync.follow(tx, op, request.name, spec, request.env_file_values)
            return await self._plan_commit(stack, head, op, queue_of(op.caller_in(tx), stack.name))

    async def PlanStackSync(self, request: api.SyncStackRequest, context: Any) -> api.PlanFollowingResponse:
        """Plan with the rights of the stack's owner, as a sync deploys. Raises as SyncStack and PlanFollowing do."""
        self._check_not_isolated()
        with self._operations.begin(current_caller()) as op:
            tx = await op.trial()
            stack, caller = await op.attempt(tx, lambda tx: git_sync.sync(tx, op, request.name)), op.caller_in(tx)
        # The caller's plans must not delay the owner's other stacks.
        queue = queue_of(caller, stack.name)
        with self._operations.begin(caller_of(stack.owner)) as op:
            check_stack(owner := op.caller_in(tx), stack.name)
            with _reading(stack.spec):
                credentials = git_sync.secret_data(tx, op, stack.spec.git_secret)
                head, _ = await self._repositories().head(stack.spec, credentials, queue)
            answer = await self._plan_commit(stack, head, op, queue)
        if not (is_admin(caller) or caller.user == owner.user):
            _hide_values(answer.plan)
        return answer

    async def _plan_commit(
        self, stack: api.FollowedStack, head: str, op: Operation, queue: str
    ) -> api.PlanFollowingResponse:
        name, store = stack.name, self._store
        read, inputs = await self._read_for_plan(stack, head, op, queue)
        past, services = history.revisions(store, name), list(store.services.by("stack", name))
        since = await asyncio.to_thread(commits.baseline, stack, past, services)
        given = DeployInput(spec=read.stack, prune=stack.spec.prune, resolve_image="changed")
        given.spec.requires_sources = not inputs.of_variables
        planned = await plan_to_submit(store, op, name, given, since=since)
        # The findings come from the nodes, with the owner's rights. An operator's variables must not direct them.
        check = InputCheck(await op.trial(), planned, stack, inputs)
        for step in planned.plan.steps:
            try:
                check.check(step)
            except PermissionDenied as error:
                raise _undeployable(read.commit, f"{step.kind} {step.name}: {error}") from None
            await asyncio.sleep(0)
        plan, _ = await checked_plan(store, op, planned)
        return api.PlanFollowingResponse(commit=read.commit, plan=plan)

    async def _readable(self, request: api.FollowStackRequest, op: Operation) -> tuple[api.FollowSpec, str]:
        """Check the request. Return its spec with the server's key, and the branch's newest commit."""
        name, spec = request.name, copy.deepcopy(request.spec)
        check_name(name)
        try:
            check_follow(spec)
        except SpecError as error:
            raise InvalidArgument(diagnostic_of(error)) from None
        if request.env_file_values not in api.EnvFileValues.values():
            raise InvalidArgument.of("env_file_values", request.env_file_values, "allowed are COMMITTED and ALL")
        self._check_not_isolated()
        repositories, tx = self._repositories(), await op.trial()
        await op.attempt(tx, lambda tx: git_sync.check_may_follow(tx, op, name, spec))
        if (stored := tx.followed_stacks.by_name(name)) is not None and stored.spec.url == spec.url:
            spec.known_hosts = spec.known_hosts or stored.spec.known_hosts
        with _reading(spec):
            credentials, queue = git_sync.secret_data(tx, op, spec.git_secret), queue_of(op.caller_in(tx), name)
            head, spec.known_hosts = await repositories.head(spec, credentials, queue)
        return spec, head

    async def _read_for_plan(
        self, stack: api.FollowedStack, head: str, op: Operation, queue: str
    ) -> tuple[api.ReadCommitResponse, CommitInputs]:
        tx = await op.trial()
        credentials, inputs = git_sync.secret_data(tx, op, stack.spec.git_secret), CommitInputs.of(tx, stack)
        request = await read_request(self._store, op, stack, credentials, dict(stack.status.built), "")
        request.is_for_plan = True
        if inputs.of_variables:
            request.accepted_variables_file = stack.replaced_variables.accepted
        with _reading(stack.spec):
            # A new id gives the read a working tree of its own, which is not kept.
            read = await self._repositories().read(new_id(), request, head, queue, lambda _: None)
        if read.error:
            raise _undeployable(read.commit or head, read.error)
        return read, replace(inputs, effects=read.effects if read.HasField("effects") else None)

    def _repositories(self) -> Repositories:
        if self.followed is None:
            raise Unsupported("this manager cannot ask repositories")
        return self.followed.repositories

    async def UnfollowStack(self, request: api.UnfollowStackRequest, context: Any) -> api.UnfollowStackResponse:
        """Raises NotFound, PermissionDenied."""
        await self._operate(lambda tx, op: git_sync.unfollow(tx, op, request.name))
        return api.UnfollowStackResponse()

    async def SyncStack(self, request: api.SyncStackRequest, context: Any) -> api.SyncStackResponse:
        """Raises NotFound, PermissionDenied, FailedPrecondition."""
        self._check_not_isolated()
        stack = await self._operate(lambda tx, op: git_sync.sync(tx, op, request.name))
        return api.SyncStackResponse(stack=self._with_progress(stack))

    async def SuspendStack(self, request: api.SuspendStackRequest, context: Any) -> api.SuspendStackResponse:
        """Raises FailedPrecondition, NotFound, PermissionDenied."""
        stack = await self._operate(lambda tx, op: git_sync.suspend(tx, op, request.name, request.suspended))
        return api.SuspendStackResponse(stack=self._with_progress(stack))

    async def ListFollowedStacks(
        self, request: api.ListFollowedStacksRequest, context: Any
    ) -> api.ListFollowedStacksResponse:
        """Return all followed stacks."""
        return api.ListFollowedStacksResponse(stacks=map(self._with_progress, (await self._fresh()).followed_stacks))

    async def StackWebhook(self, request: api.StackWebhookRequest, context: Any) -> api.StackWebhookResponse:
        """Raises NotFound."""
        stack = self._store.followed_stacks.by_name(request.name)
        secret = secret_in_effect(self._store, stack.spec.webhook_secret) if stack is not None else None
        if (
            stack is None
            or secret is None
            or self.followed is None
            or not _is_signed(request, secret.spec.data.strip())
        ):
            raise NotFound("no such webhook, or a wrong signature")
        self.followed.poll_soon(stack)
        return api.StackWebhookResponse()

    def _check_not_isolated(self) -> None:
        if self._store.cluster is not None and is_isolated(self._store.cluster):
            raise FailedPrecondition("no repository is followed in a drill, or until `flota recover` has finished")

    def _with_progress(self, stack: api.FollowedStack) -> api.FollowedStack:
        shown = copy.deepcopy(stack)
        if self.followed is not None and (at := self.followed.looked_at(stack)):
            shown.status.looked_at.CopyFrom(timestamp(at))
        if self.followed is not None:
            self.followed.add_preparation(shown)
        return shown


def _undeployable(commit: str, why: str) -> FailedPrecondition:
    return FailedPrecondition(f"commit {short(commit)} cannot be deployed: {why}")


def _hide_values(plan: StackPlan) -> None:
    """Hide the values in another user's plan. They may come from secrets that only that user can read."""
    for change in (change for step in plan.steps for change in step.differences):
        for field in ("old", "new"):
            if change.HasField(field):
                setattr(change, field, MASK)


@contextmanager
def _reading(spec: api.FollowSpec) -> Iterator[None]:
    try:
        yield
    except (GitError, OSError) as error:
        raise InvalidArgument.of("repository", without_login(spec.url), f"the leader cannot read it: {error}") from None


def _is_signed(request: StackWebhookRequest, secret: bytes) -> bool:
    """Whether a push webhook has a signature by the stack's `secret`, or the secret itself.

    A replayed call only makes the leader poll the repository, so timestamps are not checked.
    """
    if not secret:
        return False
    expected = hmac.new(secret, request.body, hashlib.sha256).hexdigest()
    return (
        hmac.compare_digest(request.signature.lower().encode(), expected.encode())
        or hmac.compare_digest(request.token.encode(), secret)
        or _has_standard_signature(request, secret)
    )


def _has_standard_signature(request: StackWebhookRequest, secret: bytes) -> bool:
    """Verify the Standard Webhooks scheme of GitLab's signing tokens, which are `whsec_` and a key in Base64."""
    try:
        key = base64.b64decode(secret.removeprefix(b"whsec_"), validate=True)
    except binascii.Error:
        return False
    signed = f"{request.webhook_id}.{request.webhook_timestamp}.".encode() + request.body
    expected = b"v1," + base64.b64encode(hmac.digest(key, signed, "sha256"))
    return bool(key) and any(
        hmac.compare_digest(given, expected) for given in request.webhook_signature.encode().split()
    )
