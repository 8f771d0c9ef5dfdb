"""The connection to a daemon or a remote manager: opened on first use, with typed errors.

gRPC and the messages are imported on first use, so that `flota --help` and completion stay fast.
"""

import functools
import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager, nullcontext, suppress
from typing import Any, cast
lazy import asyncio
lazy import socket
lazy from dataclasses import replace

lazy import grpc
lazy import grpc.aio

from flota.client.connection.addresses import SSH, TCP, machines_of, socket_path
from flota.client.connection.daemon_advice import how_to_get_access, how_to_start
from flota.client.connection.targets import Target, target_of
from flota.client.errors import (
    DAEMON_SAYS,
    ClientError,
    Conflict,
    Forbidden,
    Missing,
    NodeOnly,
    Refused,
    Unavailable,
    status_of,
)
from flota.specs.messages.command_lines import shell_words
lazy from flota.client.connection.contexts import pin
lazy from flota.client.connection.credentials import Credentials, read, unpack
lazy from flota.client.connection.managers import has_leader, with_leader
lazy from flota.client.connection.renewal import expiry_of, keep_current
lazy from flota.client.connection.slow_calls import SlowDiskNotice
lazy from flota.client.connection.ssh import Tunnel
lazy from flota.client.connection.staleness import Consistency, StaleWarning
lazy from flota.rpc.channels import local_channel, managers_channel
lazy from flota.rpc.errors import record_of
lazy from flota.rpc.hung_peers import failing_hung_attempts
lazy from flota.rpc.idempotency import LOST, IdempotentCreates
lazy from flota.v1 import (
    audit_pb2_grpc,
    backups_pb2_grpc,
    checks_pb2_grpc,
    containers_pb2_grpc,
    control_pb2_grpc,
    disks_pb2_grpc,
    local_pb2_grpc,
    logs_pb2_grpc,
    sessions_pb2_grpc,
    tasks_pb2_grpc,
    upgrades_pb2_grpc,
    users_pb2_grpc,
    volume_copies_pb2_grpc,
    volume_data_pb2_grpc,
    volume_transfers_pb2_grpc,
    volumes_pb2_grpc,
)
lazy from flota.v1.local_pb2 import InfoRequest, InfoResponse

# The services that the Python API offers, one on each line.
# isort: off
lazy from flota.v1.audit_pb2_grpc import AuditStub
lazy from flota.v1.backups_pb2_grpc import BackupsStub
lazy from flota.v1.backups_pb2_grpc import RecoveriesStub
lazy from flota.v1.checks_pb2_grpc import NetworkChecksStub
lazy from flota.v1.containers_pb2_grpc import ContainersStub
lazy from flota.v1.control_pb2_grpc import ControlStub
lazy from flota.v1.disks_pb2_grpc import NodeDisksStub
lazy from flota.v1.local_pb2_grpc import AgentStub
lazy from flota.v1.local_pb2_grpc import LocalStub
lazy from flota.v1.logs_pb2_grpc import LogsStub
lazy from flota.v1.sessions_pb2_grpc import SessionsStub
lazy from flota.v1.tasks_pb2_grpc import TasksStub
lazy from flota.v1.upgrades_pb2_grpc import NodeUpgradesStub
lazy from flota.v1.users_pb2_grpc import UsersStub
lazy from flota.v1.volume_copies_pb2_grpc import VolumeCopiesStub
lazy from flota.v1.volume_data_pb2_grpc import VolumeDataStub
lazy from flota.v1.volume_transfers_pb2_grpc import VolumeMovesStub
lazy from flota.v1.volumes_pb2_grpc import NodeVolumesStub
# isort: on

# Exception classes by gRPC status name. Any other status becomes a ClientError.
_ERRORS: dict[str, type[ClientError]] = {
    "UNAVAILABLE": Unavailable,
    "DEADLINE_EXCEEDED": Unavailable,
    "NOT_FOUND": Missing,
    "PERMISSION_DENIED": Forbidden,
    "UNAUTHENTICATED": Forbidden,
    "ALREADY_EXISTS": Conflict,
    "ABORTED": Conflict,
    "INVALID_ARGUMENT": Refused,
    "FAILED_PRECONDITION": Refused,
    "RESOURCE_EXHAUSTED": Refused,
    "UNIMPLEMENTED": Refused,
}
# Minimum seconds between searches for a manager that has a leader.
_SEARCH_PAUSE = 2.0
# Seconds between certificate checks in a long-running command, such as the dashboard.
_RENEWAL_PAUSE = 300.0


def _ignore(text: str) -> None:
    pass


class Session:
    """Stubs of the daemon's services, created on first use."""

    def __init__(
        self,
        host: str | Target,
        consistency: str = "",
        warn: Callable[[str], None] = _ignore,
        on_stale: Callable[[str], None] = _ignore,
    ) -> None:
        """`consistency` is "stale" if the manager may answer from its own, possibly outdated, state.

        `warn` receives warnings for the user. `on_stale` receives the reason for a stale response that was not
        requested.
        """
        self.target = Target(host) if isinstance(host, str) else host
        self.host = self.target.address
        self.tunnel: Tunnel | None = None
        self.warn = warn
        self._on_stale = on_stale
        self._consistency = consistency
        self._channel: grpc.aio.Channel | None = None
        # If not empty, TLS connections go only to these managers, which were found to have a leader.
        self._managers: list[str] = []
        self._was_stale = False
        self._search: asyncio.Task[None] | None = None
        self._searched_at = 0.0
        self._renewal: asyncio.Task[bool] | None = None
        # Replaced channels stay open until `close`, because calls may still be using them.
        self._former_channels: list[grpc.aio.Channel] = []

    @property
    def channel(self) -> grpc.aio.Channel:
        """The channel to the daemon."""
        if self._channel is None:
            warning = StaleWarning(self._report_stale, self.doubt_manager)
            ages = Consistency(self._consistency) if self._consistency else warning
            interceptors = [IdempotentCreates(), ages, SlowDiskNotice(lambda: self.channel, self.warn)]
            if self.remote:
                root, certificate, key = self.credentials
                addresses = self._managers or machines_of(self.host)
                self._channel = managers_channel(root, certificate, key, addresses, interceptors)
            else:
                socket = self.host if self.tunnel is None else f"unix://{self.tunnel.socket}"
                self._channel = local_channel(socket, interceptors)
        return self._channel

    def failing_hung_attempts(self) -> AbstractAsyncContextManager[None]:
        """During the block, give up a near manager that hangs, without waiting as long as for a far one."""
        if not self.remote:
            return nullcontext()
        return failing_hung_attempts(lambda: self._channel, machines_of(self.host))

    def _report_stale(self, reason: str) -> None:
        if not self._was_stale:
            self._was_stale = True
            self._on_stale(reason)

    @functools.cached_property
    def credentials(self) -> Credentials:
        """The user's credentials, for a `remote` session. Raises ClientError."""
        target = self.target
        return unpack(target.credentials)[1] if target.credentials else read(target.certificates, self.host)

    @property
    def remote(self) -> bool:
        """Whether this is a user's TLS session with a manager's TCP port, which does not serve node-local APIs."""
        return self.host.startswith(TCP)

    @property
    def elsewhere(self) -> bool:
        """Whether the other end is another machine, over TLS or SSH."""
        return self.host.startswith((TCP, SSH))

    @property
    def one_node(self) -> bool:
        """Whether the session targets one specific node. False over TLS, and over SSH with several managers."""
        return not self.elsewhere or (not self.remote and "," not in self.host)

    def require_one_node(self, advice: str = "") -> None:
        """Raise NodeOnly unless the session has a single node. `advice` tells the user how to name one."""
        if not self.one_node:
            context = self.target.context
            where = f"the context {context.name}" if context is not None else self.host
            way = advice or "run it on that node, or over SSH: flota -H ssh://NODE ..."
            raise NodeOnly(f"this is for a node itself, and {where} is a whole swarm: {way}")

    async def gather(self, *calls: Awaitable[Any]) -> list[Any]:
        """Run independent calls concurrently and return their responses."""
        return await asyncio.gather(*calls)

    def failure(self, error: BaseException) -> ClientError:
        """Convert the gRPC error of a failed call to a ClientError."""
        failed = cast("grpc.aio.AioRpcError", error)
        failure = failure_of(failed, self.host)
        if self.remote and isinstance(failure, Unavailable) and (why := expiry_of(self.credentials.certificate)):
            if (context := self.target.context) is not None and context.sso:
                return Forbidden(
                    f"{why}: log in again (flota context add {shell_words(context.name)} --sso "
                    f"{shell_words(context.sso)})"
                )
            return Forbidden(f"{why}: ask an admin for an invitation (flota user invite), or for new credentials")
        return failure

    async def open(self, may_ask: bool = True) -> None:
        """Choose a manager; required before calls over SSH. `may_ask` lets ssh prompt. Raises Unavailable."""
        if self.host.startswith(SSH):
            context = self.target.context
            self.tunnel = Tunnel(machines_of(self.host), may_ask, context.swarm if context is not None else "")
            await self.tunnel.open()
            if context is not None:
                pin(context, self.tunnel.swarm)
        elif self._has_choice:
            await self._leave_cut_off_manager()
        self._searched_at = time.monotonic()

    @property
    def _has_choice(self) -> bool:
        return self.elsewhere and "," in self.host and not self._consistency

    def doubt_manager(self) -> None:
        """Call this after a failed call. If the manager is partitioned, a background search switches to another."""
        self._take_renewed_files()
        is_searching = self._search is not None and not self._search.done()
        if self._has_choice and not is_searching and time.monotonic() > self._searched_at + _SEARCH_PAUSE:
            self._search = asyncio.create_task(self._leave_cut_off_manager())

    async def _leave_cut_off_manager(self) -> None:
        is_led = await has_leader(self.channel)
        if self.tunnel is not None:
            if is_led is False and await self.tunnel.prepare_another():
                self._reconnect()
        # gRPC fails over from a lost manager by itself, but only among the addresses that it was given.
        elif is_led is False or (is_led is None and self._managers):
            found = await with_leader(self.credentials, machines_of(self.host))
            if found or is_led is None:
                self._managers = found
                self._reconnect()
        self._searched_at = time.monotonic()

    def renew(self) -> asyncio.Task[bool]:
        """Start renewing a `remote` user's certificate if it is due.

        The task returns True if the certificate was issued by a replaced root CA.
        """

        async def once(warn: Callable[[str], None]) -> bool:
            is_former = await keep_current(self.users, self.target, self.credentials, warn)
            self._take_renewed_files()
            return is_former

        if self._renewal is None or self._renewal.done():
            self._renewal = asyncio.create_task(once(self.warn if self._renewal is None else _ignore))
        return self._renewal

    def _take_renewed_files(self) -> None:
        """Reload credentials that this or another command has renewed. Files with another key are ignored.

        Another key means another user or another swarm.
        """
        if self.remote and not self.target.credentials:
            with suppress(ClientError):
                stored = read(self.target.certificates, self.host)
                if stored != self.credentials and stored.key == self.credentials.key and all(stored):
                    self.credentials = stored
                    self._reconnect()

    def _reconnect(self) -> None:
        self._former_channels.append(self.channel)
        self._channel = None
        for name, member in vars(Session).items():
            # Drop the cached stubs, which are bound to the old channel.
            if isinstance(member, functools.cached_property) and name != "credentials":
                vars(self).pop(name, None)

    async def info(self) -> InfoResponse:
        """Return the daemon's node info, which is empty for a `remote` session."""
        return InfoResponse() if self.remote else await self.local.Info(InfoRequest())

    @functools.cached_property
    def users(self) -> users_pb2_grpc.UsersAsyncStub:
        """Users that may connect from other machines."""
        return UsersStub(self.channel)

    @functools.cached_property
    def sessions(self) -> sessions_pb2_grpc.SessionsAsyncStub:
        """Links and sessions of the dashboard."""
        return SessionsStub(self.channel)

    @functools.cached_property
    def audit(self) -> audit_pb2_grpc.AuditAsyncStub:
        """The audit log."""
        return AuditStub(self.channel)

    @functools.cached_property
    def backups(self) -> backups_pb2_grpc.BackupsAsyncStub:
        """Backups of volumes and of the swarm."""
        return BackupsStub(self.channel)

    @functools.cached_property
    def recoveries(self) -> backups_pb2_grpc.RecoveriesAsyncStub:
        """The steps of `flota recover`."""
        return RecoveriesStub(self.channel)

    @functools.cached_property
    def control(self) -> control_pb2_grpc.ControlAsyncStub:
        """The control API of the cluster."""
        return ControlStub(self.channel)

    @functools.cached_property
    def logs(self) -> logs_pb2_grpc.LogsAsyncStub:
        """Logs of tasks."""
        return LogsStub(self.channel)

    @functools.cached_property
    def tasks(self) -> tasks_pb2_grpc.TasksAsyncStub:
        """Exec, attach and other calls to running tasks."""
        return TasksStub(self.channel)

    @functools.cached_property
    def disks(self) -> disks_pb2_grpc.NodeDisksAsyncStub:
        """Calls for images and disks of other nodes."""
        return NodeDisksStub(self.channel)

    @functools.cached_property
    def volumes(self) -> volumes_pb2_grpc.NodeVolumesAsyncStub:
        """Calls for volumes of other nodes."""
        return NodeVolumesStub(self.channel)

    @functools.cached_property
    def volume_data(self) -> volume_data_pb2_grpc.VolumeDataAsyncStub:
        """Imports and exports of the local worker, which need no manager."""
        return VolumeDataStub(self.channel)

    @functools.cached_property
    def moves(self) -> volume_transfers_pb2_grpc.VolumeMovesAsyncStub:
        """Moves of volumes."""
        return VolumeMovesStub(self.channel)

    @functools.cached_property
    def volume_copies(self) -> volume_copies_pb2_grpc.VolumeCopiesAsyncStub:
        """Calls for homes and copies of volumes."""
        return VolumeCopiesStub(self.channel)

    @functools.cached_property
    def checks(self) -> checks_pb2_grpc.NetworkChecksAsyncStub:
        """The nodes' network checks."""
        return NetworkChecksStub(self.channel)

    @functools.cached_property
    def upgrades(self) -> upgrades_pb2_grpc.NodeUpgradesAsyncStub:
        """The NodeUpgrades stub, which reads and upgrades the nodes' releases."""
        return NodeUpgradesStub(self.channel)

    @functools.cached_property
    def local(self) -> local_pb2_grpc.LocalAsyncStub:
        """The local daemon's API."""
        if self.remote:
            self.require_one_node()
        return LocalStub(self.channel)

    @functools.cached_property
    def agent(self) -> local_pb2_grpc.AgentAsyncStub:
        """The local worker's API."""
        if self.remote:
            self.require_one_node()
        return AgentStub(self.channel)

    @functools.cached_property
    def containers(self) -> containers_pb2_grpc.ContainersAsyncStub:
        """The local worker's standalone containers and local networks."""
        if self.remote:
            self.require_one_node()
        return ContainersStub(self.channel)

    @contextmanager
    def typed_errors(self) -> Iterator[None]:
        """Turn gRPC's error for a failed call within the block into a ClientError."""
        try:
            yield
        except Exception as error:
            if not status_of(error):
                raise
            raise self.failure(error) from error

    async def close(self) -> None:
        """Close the channel, if there is one."""
        for task in filter(None, (self._renewal, self._search)):
            task.cancel()
            await asyncio.wait([task])
        for channel in (*self._former_channels, self._channel):
            if channel is not None:
                await channel.close()
        if self.tunnel is not None:
            await self.tunnel.close()


@asynccontextmanager
async def connect(
    host: str | Target = "",
    consistency: str = "",
    warn: Callable[[str], None] = _ignore,
    on_stale: Callable[[str], None] = _ignore,
) -> AsyncIterator[Session]:
    """Yield a session with `host`, or with the command line's default. A failed call is raised as a ClientError."""
    session = Session(target_of(host) if isinstance(host, str) else host, consistency, warn, on_stale)
    if session.remote:
        # Otherwise gRPC logs a line for each failed handshake.
        os.environ.setdefault("GRPC_VERBOSITY", "ERROR")
    try:
        async with session.failing_hung_attempts():
            await session.open()
            with session.typed_errors():
                async with _kept_current(session):
                    yield session
    finally:
        await session.close()


@asynccontextmanager
async def _kept_current(session: Session) -> AsyncIterator[None]:
    """Renew a user's certificate in the background while the block runs."""
    if not session.remote:
        yield
        return

    async def renew_periodically() -> None:
        while True:
            await asyncio.sleep(_RENEWAL_PAUSE)
            await session.renew()

    renewal, later = session.renew(), asyncio.create_task(renew_periodically())
    try:
        yield
    except Exception:
        # Let the renewal finish after an exception too: `stack diff`, for example, raises one to set its exit status.
        await asyncio.wait([renewal])
        raise
    else:
        await renewal
    finally:
        later.cancel()
        await asyncio.gather(later, return_exceptions=True)


def unreachable(host: str, details: str = "") -> ClientError | None:
    """Return an error that explains why the daemon's socket is unreachable, or None if a process listens on it.

    `details` are those of a failed call. gRPC repeats a failure to connect until its next attempt, even if the daemon
    has started meanwhile.
    """
    if host.startswith(SSH):
        return None
    path = socket_path(host)
    why, is_denied = "", False
    if not os.path.exists(path):  # noqa: TID251 - no stored data depends on it
        why = "there is no such socket"
    else:
        probe = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        probe.settimeout(1)
        try:
            probe.connect(path)
        except PermissionError:
            why, is_denied = "permission denied (the socket is root's)", True
        except ConnectionRefusedError:
            why = "nothing listens on it"
        except OSError as error:
            why = str(error.strerror or error)
        finally:
            probe.close()
    if is_denied:
        step = how_to_get_access()
    elif why:
        step = f"Is it running? ({how_to_start(host)}; another one: -H or FLOTA_HOST)"
    elif f"unix:{path}: connect failed" in details:
        why, step = "it was not listening a moment ago", "Try again"
    else:
        return None
    return Unavailable(f"Cannot connect to the flota daemon at unix://{path}: {why}. {step}")


def failure_of(error: grpc.aio.AioRpcError, host: str) -> ClientError:
    """The typed error for a failed call."""
    details = error.details() or error.code().name.lower().replace("_", " ")
    if details.startswith(LOST):
        return Unavailable(f"{LOST} to {host}{details.removeprefix(LOST)}")
    if error.code() == grpc.StatusCode.UNAVAILABLE and _never_connected(details):
        if host.startswith(TCP) and "verify" in details.lower():
            why = "it belongs to another swarm, or its root was replaced twice since your certificate was last used"
            return Unavailable(f"Cannot connect to {host}: {why} ({details})")
        if host.startswith(TCP):
            return Unavailable(
                f"Cannot connect to {host}: is it a manager, and its port open? If the managers were replaced, your "
                f"context or FLOTA_CREDENTIALS names only former managers: add a context for a current one, or "
                f"set FLOTA_HOST beside FLOTA_CREDENTIALS ({details})"
            )
        if host.startswith(SSH):
            return Unavailable(f"Lost the connection to {host}")
        reason = unreachable(host, details)
        if reason is not None:
            return reason
    if error.code() == grpc.StatusCode.UNIMPLEMENTED and details.startswith("Method not found"):
        details = "this daemon does not know the request: it is older than this command"
    record = record_of(error)
    return _ERRORS.get(error.code().name, ClientError)(
        DAEMON_SAYS + (record if record.steps else replace(record, text=details))
    )


def _never_connected(details: str) -> bool:
    return "failed to connect to" in details or "errno:" in details.lower() or "Socket closed" in details
