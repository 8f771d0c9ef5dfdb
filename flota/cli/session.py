"""A command's connection to a daemon: opened on first use, closed at the end, with clear error messages.

`talks` turns a coroutine function, whose first argument is the Session, into a click callback. gRPC and the messages
are imported here, once a command that needs them is about to run.
"""

from __future__ import annotations

import functools
import os
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING, Concatenate, ParamSpec

import click

from flota.cli.failures import USAGE, CommandFailed

if TYPE_CHECKING:
    import grpc.aio

    from flota.cli.main import Settings
    from flota.v1.audit_pb2_grpc import AuditAsyncStub
    from flota.v1.checks_pb2_grpc import NetworkChecksAsyncStub
    from flota.v1.control_pb2_grpc import ControlAsyncStub
    from flota.v1.local_pb2 import InfoResponse
    from flota.v1.local_pb2_grpc import AgentAsyncStub, LocalAsyncStub
    from flota.v1.logs_pb2_grpc import LogsAsyncStub
    from flota.v1.tasks_pb2_grpc import TasksAsyncStub
    from flota.v1.upgrades_pb2_grpc import NodeUpgradesAsyncStub
    from flota.v1.users_pb2_grpc import UsersAsyncStub
    from flota.v1.volumes_pb2_grpc import NodeVolumesAsyncStub

P = ParamSpec("P")


_REMOTE, _PORT = "tcp://", 2377


class Session:
    """Stubs of the daemon's services, created on first use."""

    def __init__(self, host: str, consistency: str = "") -> None:
        """`consistency`: "stale" if the manager may answer from its own, possibly old, state."""
        self.host = host
        self._consistency = consistency
        self._channel: grpc.aio.Channel | None = None

    @property
    def channel(self) -> grpc.aio.Channel:
        """The channel to the daemon."""
        if self._channel is None:
            from flota.cli.staleness import Consistency, StaleWarning
            from flota.rpc.channels import local_channel, user_channel
            from flota.rpc.idempotency import IdempotentCreates

            ages = Consistency(self._consistency) if self._consistency else StaleWarning()
            if self.remote:
                place, address = certificates(), self.host.removeprefix(_REMOTE)
                try:
                    self._channel = user_channel(place, address, [ages, IdempotentCreates()])
                except OSError as error:
                    raise CommandFailed(
                        f"no certificate for {self.host}: {error.filename}: {error.strerror} (FLOTA_CERT_PATH; an "
                        "admin makes one: flota user create)"
                    ) from None
            else:
                self._channel = local_channel(self.host, [ages, IdempotentCreates()])
        return self._channel

    @property
    def remote(self) -> bool:
        """Whether the session is with a remote manager instead of this machine's daemon."""
        return self.host.startswith(_REMOTE)

    async def info(self) -> InfoResponse:
        """This machine's data from its daemon; empty for a remote manager."""
        from flota.v1.local_pb2 import InfoRequest, InfoResponse

        return InfoResponse() if self.remote else await self.local.Info(InfoRequest())

    @functools.cached_property
    def users(self) -> UsersAsyncStub:
        """Users that may connect from other machines."""
        from flota.v1.users_pb2_grpc import UsersStub

        return UsersStub(self.channel)

    @functools.cached_property
    def audit(self) -> AuditAsyncStub:
        """The audit log."""
        from flota.v1.audit_pb2_grpc import AuditStub

        return AuditStub(self.channel)

    @functools.cached_property
    def control(self) -> ControlAsyncStub:
        """The control API of the cluster."""
        from flota.v1.control_pb2_grpc import ControlStub

        return ControlStub(self.channel)

    @functools.cached_property
    def logs(self) -> LogsAsyncStub:
        """Logs of tasks."""
        from flota.v1.logs_pb2_grpc import LogsStub

        return LogsStub(self.channel)

    @functools.cached_property
    def tasks(self) -> TasksAsyncStub:
        """Exec, attach and other calls to running tasks."""
        from flota.v1.tasks_pb2_grpc import TasksStub

        return TasksStub(self.channel)

    @functools.cached_property
    def volumes(self) -> NodeVolumesAsyncStub:
        """Calls for volumes of other nodes."""
        from flota.v1.volumes_pb2_grpc import NodeVolumesStub

        return NodeVolumesStub(self.channel)

    @functools.cached_property
    def checks(self) -> NetworkChecksAsyncStub:
        """The nodes' network checks."""
        from flota.v1.checks_pb2_grpc import NetworkChecksStub

        return NetworkChecksStub(self.channel)

    @functools.cached_property
    def upgrades(self) -> NodeUpgradesAsyncStub:
        """The nodes' releases, and their upgrades."""
        from flota.v1.upgrades_pb2_grpc import NodeUpgradesStub

        return NodeUpgradesStub(self.channel)

    @functools.cached_property
    def local(self) -> LocalAsyncStub:
        """The local daemon's API."""
        from flota.v1.local_pb2_grpc import LocalStub

        return LocalStub(self.channel)

    @functools.cached_property
    def agent(self) -> AgentAsyncStub:
        """The local worker's API."""
        from flota.v1.local_pb2_grpc import AgentStub

        return AgentStub(self.channel)

    async def close(self) -> None:
        """Close the channel, if there is one."""
        if self._channel is not None:
            await self._channel.close()


def certificates() -> Path:
    """The directory of the user's ca.pem, cert.pem and key.pem."""
    return Path(os.environ.get("FLOTA_CERT_PATH") or Path.home() / ".config/flota/user")


def address_of(host: str) -> str:
    """unix:///path, or tcp://host:port. Raises CommandFailed for other addresses."""
    if host.startswith(_REMOTE):
        name, colon, port = host.removeprefix(_REMOTE).rpartition(":")
        return host if colon and port.isdigit() and name else f"{host}:{_PORT}"
    return f"unix://{socket_path(host)}"


def socket_path(host: str) -> str:
    """The path within unix:///path. Raises CommandFailed for other addresses."""
    if host.startswith("/"):
        return host
    if host.startswith("unix://") and host.removeprefix("unix://").startswith("/"):
        return host.removeprefix("unix://")
    raise CommandFailed(
        f"invalid host {host!r}: unix:///path of a daemon's socket or tcp://manager is needed (-H, FLOTA_HOST)", USAGE
    )


def unreachable(host: str) -> CommandFailed | None:
    """An error that says which socket does not answer, why, and what to do. None when a process listens there."""
    import os
    import socket

    path = socket_path(host)
    why = ""
    if not os.path.exists(path):
        why = "there is no such socket"
    else:
        probe = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        probe.settimeout(1)
        try:
            probe.connect(path)
        except PermissionError:
            why = "permission denied (the socket is root's)"
        except ConnectionRefusedError:
            why = "nothing listens on it"
        except OSError as error:
            why = str(error.strerror or error)
        finally:
            probe.close()
    if not why:
        return None
    return CommandFailed(
        f"Cannot connect to the flota daemon at unix://{path}: {why}. Is it running? "
        "(start it: systemctl start flota, or flota daemon; another one: -H or FLOTA_HOST)"
    )


def failure_of(error: grpc.aio.AioRpcError, host: str) -> CommandFailed:
    """The user's error message for a failed call."""
    import grpc

    details = error.details() or error.code().name.lower().replace("_", " ")
    if error.code() == grpc.StatusCode.UNAVAILABLE and _never_connected(details):
        if host.startswith(_REMOTE):
            return CommandFailed(f"Cannot connect to {host}: is it a manager, and its port open? ({details})")
        reason = unreachable(host)
        if reason is not None:
            return reason
    if error.code() == grpc.StatusCode.UNIMPLEMENTED and details.startswith("Method not found"):
        details = "this daemon does not know the request: it is older than this command"
    return CommandFailed(f"Error response from daemon: {details}")


def _never_connected(details: str) -> bool:
    return "failed to connect to" in details or "errno:" in details.lower() or "Socket closed" in details


def talks(
    function: Callable[Concatenate[Session, P], Awaitable[None]],
) -> Callable[P, None]:
    """A click callback that opens a Session, runs `function(session, …)` and closes the session."""

    @functools.wraps(function)
    def callback(*args: P.args, **kwargs: P.kwargs) -> None:
        import asyncio

        settings: Settings = click.get_current_context().find_root().obj
        host = address_of(settings.host)

        async def run() -> None:
            import grpc

            session = Session(host, settings.consistency)
            try:
                await function(session, *args, **kwargs)
            except grpc.aio.AioRpcError as error:
                raise failure_of(error, host) from error
            finally:
                await session.close()

        asyncio.run(run())

    return callback
