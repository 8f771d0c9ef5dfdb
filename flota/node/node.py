"""This machine's membership (none, worker or manager), and the two child processes that depend on it.

All code that changes the membership (join.py, leave.py, cluster_sync.py) holds `lock`. The order of writes makes each
change atomic: node.json is written last when a membership is created, and removed first when it ends. Without
node.json, the other membership files are removed at the next start.
"""

import asyncio
import copy
import shutil
import socket
import time
from collections.abc import Coroutine
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import structlog

from flota.base import deep_trees
from flota.base.files.durable_files import sync_directory
from flota.base.files.path_checks import exists
from flota.base.wall_time import wall_time
from flota.manager.ca.join import IssuedIdentity
from flota.manager.ca.self_renewal import sign_for_itself
from flota.manager.raft.encryption import KeyRing
from flota.manager.raft.interface import StorageCorrupt, StorageLocked
from flota.manager.raft.storage import Storage
from flota.node import addresses, certificate, child_config, clone, kept_logs
from flota.node import record as records
from flota.node.autolock import LOCKED, Keys, is_sealed
from flota.node.child_config import BootstrapOptions
from flota.node.dashboard import Dashboard
from flota.node.docker_socket import Gateway
from flota.node.options import DaemonOptions
from flota.node.paths import NodePaths
from flota.node.process import ChildFailed, Launch, execute, program, until_predecessor_ended
from flota.node.supervisor import Child
from flota.rpc.auth.identity import Identity
from flota.rpc.errors import FailedPrecondition, FlotaError
from flota.specs.messages.error_reasons import Reason
from flota.specs.nodes import clones
from flota.v1.dispatcher_pb2 import SessionMessage
from flota.v1.local_pb2 import ManagerReport
from flota.v1.process_pb2 import ManagerConfig, NodeRecord, WorkerConfig
from flota.v1.types_pb2 import NodeRole

_log = structlog.get_logger("node")
NO_SWARM = (
    'This node is not a swarm manager. Use "flota swarm init" or "flota swarm join" to connect this node to swarm and '
    "try again."
)
NOT_MANAGER = (
    "This node is not a swarm manager. Worker nodes can't be used to view or modify cluster state. Please run this "
    "command on a manager node or promote the current node to a manager."
)


@dataclass(frozen=True)
class Programs:
    """Command lines of the children."""

    worker: list[str] = field(default_factory=lambda: program("flota.worker"))
    manager: list[str] = field(default_factory=lambda: program("flota.manager"))
    gateway: list[str] = field(default_factory=lambda: program("flota.docker_api"))
    dashboard: list[str] = field(default_factory=lambda: program("flota.dashboard"))


@dataclass(frozen=True)
class Move:
    """An address change that the node applied automatically, and may have to revert."""

    former: NodeRecord
    # Whether the daemon detected the change at startup, as happens on a clone.
    at_start: bool
    began: float = field(default_factory=time.monotonic)


class Node:
    """This machine's membership state and child processes. Call `start` first and `stop` last."""

    def __init__(
        self,
        options: DaemonOptions,
        paths: NodePaths,
        programs: Programs | None = None,
        launch: Launch = execute,
    ) -> None:
        programs = programs or Programs()
        self._launch = launch
        self.options = options
        self.paths = paths
        self.hostname = socket.gethostname()
        self.gateway = Gateway(
            programs.gateway,
            paths.docker_socket,
            paths.socket,
            options.docker_listen,
            options.docker_certificates,
            options.docker_socket,
            paths.open_identity,
            self.names,
        )
        self.worker = self._child("worker", programs.worker)
        self.manager = self._child("manager", programs.manager)
        self.dashboard = Dashboard(
            programs.dashboard,
            paths.socket,
            paths.dashboard,
            paths.open_identity,
            self.names,
            self.manager.until_ready,
            lambda: self.is_manager,
        )
        # Either both are set or neither is. The membership is complete once the record is also on disk.
        self.record: NodeRecord | None = None
        self.identity: Identity | None = None
        self.bootstrap: BootstrapOptions | None = None
        # The error that keeps this member node from participating in the swarm; empty if there is none.
        self.membership_error = ""
        # If this machine is a clone: the identity and the record from its disk.
        self.clone: tuple[Identity, NodeRecord] | None = None
        self._boot_id = ""
        # Whether this node's or a manager's address has changed since the daemon started or `swarm join` last ran.
        self.addresses_changed = False
        # The addresses of the last `swarm join` on a member, until they are passed to a manager process.
        self.rejoin_addresses: list[str] = []
        self.move: Move | None = None
        # The last result of `addresses.missing`.
        self.missing_addresses: dict[str, tuple[str, str]] = {}
        # Whether the node is waiting for its unlock key.
        self.locked = False
        # The keys for this node's files, and the error that its manager process reported.
        self.keys = Keys()
        self.manager_problem = ""
        # Whether the manager process has reported its removal from the Raft group.
        self.manager_removed = False
        # Whether the certificate must be renewed. Set if the private key was on disk unencrypted before autolock, or if
        # this manager signed its own certificate.
        self.key_exposed = False
        self._identity_turn = asyncio.Lock()
        self._keys_locked = False
        # Diagnostics for an invalid certificate. `other_clock` is a reading of a remote manager's clock.
        # `signing_error` is why this manager cannot sign a new certificate for itself.
        self.other_clock: certificate.OtherClock | None = None
        self.signing_error = ""
        # The operation in progress, such as init, join or leave.
        self.operation = ""
        # The worker's most recent session message.
        self.session: SessionMessage | None = None
        self.lock = asyncio.Lock()
        self._changed = asyncio.Condition()
        self._unfinished: set[asyncio.Task[Any]] = set()

    def _child(self, name: str, argv: list[str]) -> Child:
        return Child(name, argv, self.paths.child_socket(name), self.paths.child_file(name), self._launch)

    # Lifecycle.

    async def start(self) -> None:
        """Resume the stored membership. Raises CannotStart."""
        for child in (self.worker, self.manager):
            await until_predecessor_ended(child.name, self.paths.child_file(child.name))
        self._boot_id = clone.boot_id(self.paths.boot_id)
        self.record = records.load(self.paths.record)
        if self.record is None and Storage.is_of_a_member(self.paths.raft):
            # Power failed during a join, and the other managers may already count this node as a Raft member.
            self.record = records.adopt_joining(self.paths.record)
        if self.record is None:
            # Remove the leftovers of an interrupted init, join or leave.
            await asyncio.to_thread(records.remove, self.paths.record)
            await self.forget_files()
            await self.run_outside_cluster()
            return
        for kept in kept_logs.find(self.paths.raft):
            self.begin(kept_logs.report(kept))
        if KeyRing.is_locked(self.paths.raft):
            # Do not start the worker either: it would assume that the node has left, and remove its containers.
            self.record, self.membership_error, self.locked = None, LOCKED, True
            await asyncio.to_thread(_remove_tree, self.paths.open_identity)
            await _remove_checkouts(self.paths)
            _log.warning("this manager is locked: it waits for its unlock key", remedy="flota swarm unlock")
            return
        await self.resume(await asyncio.to_thread(self._keys_on_disk))

    def _keys_on_disk(self) -> Keys:
        try:
            return Keys.of_directory(self.paths.raft)
        except (StorageCorrupt, StorageLocked, OSError) as error:
            # The manager process reports this error itself.
            _log.warning("the keys cannot be read", reason=str(error))
            return Keys()

    async def resume(self, keys: Keys) -> None:
        """Resume the stored membership with the given `keys`. Raises CannotStart."""
        self.keys = keys
        self.membership_error, self.locked, self.clone = "", False, None
        self.record = records.load(self.paths.record)
        try:
            Identity.finish(self.paths.identity)
            stored = Identity(self.paths.identity)
            key_pem = keys.opened(stored.key_pem)
            Identity.store(self.paths.open_identity, stored.certificate_pem, key_pem, stored.root_pem)
            self.identity = Identity(self.paths.open_identity)
        except (OSError, ValueError) as error:
            # Do not start the worker: it would assume that the node has left, and remove its containers.
            self.record = None
            self.membership_error = (
                f"the identity in {self.paths.identity} cannot be read ({error}): put it back and restart flota, or "
                "run flota swarm leave --force and join again"
            )
            _log.error("cannot take part in the swarm", reason=self.membership_error)
            await _remove_checkouts(self.paths)
            return
        if self.record is not None:
            if reason := self.record.clone_reason or await clone.original_manager(self.identity, self.record):
                await self.become_clone(reason)
                return
            await self._follow_interfaces(self.record)
        await self.sign_locally()
        await self.worker.ensure_running(self.worker_config)
        await self._follow_role()

    async def _follow_interfaces(self, record: NodeRecord) -> None:
        before = copy.deepcopy(record)
        if await addresses.followed(record, addresses.machine_interfaces, self.other_managers()):
            self.move = Move(before, at_start=True)
        self.note_move(before)
        # Earlier releases did not record all interfaces.
        await addresses.note_interfaces(record, addresses.machine_interfaces)
        self.missing_addresses = await addresses.missing(record, addresses.machine_interfaces)
        if record != before:
            try:
                await self.save_record()
            except OSError as error:
                _log.warning("cannot store the new address", reason=str(error))

    def note_move(self, before: NodeRecord) -> None:
        """Log and timestamp an address change, if the record's addresses differ from those in `before`."""
        assert self.record is not None
        old, new = addresses.hosts(before), addresses.hosts(self.record)
        if old != new:
            self.addresses_changed = True
            _log.warning("this node's address has changed", address=new[0], data_path=new[1], was=old[0])
        if old[0] != new[0]:
            self.record.moved_at = int(wall_time())

    async def become_clone(self, reason: str) -> None:
        """Mark this machine as a clone, and keep it out of the swarm across restarts. Its tasks stop; data is kept."""
        assert self.identity is not None
        assert self.record is not None
        _log.error("this machine is a clone, and takes no part in the swarm", reason=reason, remedy=clones.REMEDY)
        self.record.clone_reason = reason
        try:
            await self.save_record()
        except OSError as error:
            _log.warning("cannot store that this machine is a clone", reason=str(error))
        await self.manager.stop()
        self.clone, self.membership_error = (self.identity, self.record), clones.problem(reason)
        self.record = self.identity = self.session = self.move = None
        await self.run_outside_cluster()
        await _remove_checkouts(self.paths)

    async def stop(self) -> None:
        """Stop the child processes. Containers keep running."""
        for task in self._unfinished:
            task.cancel()
        if self._unfinished:
            await asyncio.wait(self._unfinished)
        # Stop the worker first: it announces its restart to the managers, which may need this node's manager.
        await self.worker.stop()
        await asyncio.gather(self.manager.stop(), self.manager.discard_spare())
        await asyncio.to_thread(_remove_tree, self.paths.open_identity)

    def begin(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run `work` in the background. It is cancelled only when the daemon stops."""
        task = asyncio.create_task(work)
        self._unfinished.add(task)
        task.add_done_callback(self._unfinished.discard)
        return task

    async def finish(self, work: Coroutine[Any, Any, None]) -> None:
        """Complete `work` even if the caller is cancelled. It is cancelled only when the daemon stops."""
        await asyncio.shield(self.begin(work))

    # State.

    @property
    def is_member(self) -> bool:
        """Whether the machine is part of a cluster, or about to be."""
        return self.record is not None or bool(self.membership_error)

    def names(self) -> list[str]:
        """This machine's names, including the address under which other nodes reach it."""
        address = self.record.advertise_address.rpartition(":")[0].strip("[]") if self.record is not None else ""
        listening = self.options.docker_listen.rpartition(":")[0].strip("[]")
        listening = "" if listening in ("0.0.0.0", "::") else listening
        name = self.record.advertise_name if self.record is not None else ""
        names = (self.hostname, address, name, "localhost", "127.0.0.1", listening)
        return [*dict.fromkeys(each for each in names if each)]

    @property
    def docker_address(self) -> str:
        """The host:port at which this manager serves the Docker API to users; empty if it does not."""
        host, _, port = self.options.docker_listen.rpartition(":")
        if not port or self.options.docker_certificates is not None or not self.is_manager or self.record is None:
            return ""
        own = self.record.advertise_address.rpartition(":")[0]
        return f"{own if host.strip('[]') in ('0.0.0.0', '::', '') else host}:{port}"

    @property
    def is_manager(self) -> bool:
        """Whether the node's certificate is a manager's."""
        return self.identity is not None and self.identity.is_manager

    @property
    def expired(self) -> str:
        """The certificate's current validity problem and its remedy; empty if the certificate is valid."""
        if self.identity is None:
            return ""
        return certificate.problem(self.identity.certificate, certificate.now(), self.other_clock, self.signing_error)

    def require_manager(self) -> Child:
        """Return the manager child. Raises FailedPrecondition with Docker's message if this node is no manager."""
        if self.membership_error:
            raise FailedPrecondition(self.membership_error)
        if self.record is None:
            raise FailedPrecondition(NO_SWARM, reason=Reason.NOT_A_MANAGER)
        if not self.is_manager:
            raise FailedPrecondition(NOT_MANAGER, reason=Reason.NOT_A_MANAGER)
        return self.manager

    def require_worker(self) -> Child:
        """Return the worker child. Raises FailedPrecondition while the node is locked."""
        if self.locked:
            raise FailedPrecondition(self.membership_error)
        return self.worker

    def manager_addresses(self) -> list[str]:
        """Addresses of the cluster's managers; on a manager its own comes first."""
        if self.record is None:
            return []
        known = [peer.address for peer in self.record.managers]
        own = [self.record.advertise_address] if self.is_manager else []
        return list(dict.fromkeys([*own, *known]))

    def listen_address(self) -> str:
        """Return the host:port for the manager to listen on. The only manager uses loopback while its own is gone."""
        if self.record is None:
            return ""
        _, _, host = addresses.hosts(self.record)
        if host in self.missing_addresses and self.is_manager and len(self.record.managers) == 1:
            return addresses.on_loopback(self.record.listen_address)
        return self.record.listen_address

    def local_manager(self) -> str:
        """Return the host:port at which this machine reaches its own manager."""
        return addresses.local_target(self.listen_address())

    def other_managers(self) -> list[str]:
        """Return the other managers' addresses, followed by the addresses that this node joined through."""
        if self.record is None or self.identity is None:
            return []
        known = [peer.address for peer in self.record.managers if peer.node_id != self.identity.node_id]
        return list(dict.fromkeys([*known, *self.record.join_addresses]))

    def worker_config(self) -> WorkerConfig:
        """The worker's current configuration."""
        # A machine that joins again is recognized by the address at which the other managers see it.
        managers = self.other_managers() if self.operation == "join" else self.manager_addresses()
        config = child_config.worker_config(
            self.options, self.paths, self.hostname, self.record, self.identity, managers
        )
        config.boot_id = self._boot_id
        config.local_manager = self.local_manager()
        if self.record is not None and self.is_manager:
            config.own_manager = self.record.advertise_address
        return config

    def manager_config(self) -> ManagerConfig:
        """The manager's current configuration."""
        assert self.record is not None
        assert self.identity is not None
        config = child_config.manager_config(
            self.options, self.paths, self.hostname, self.record, self.identity, self.bootstrap
        )
        config.listen_address = self.listen_address()
        config.unlock_keys.extend(self.keys.unlock_keys)
        config.join_addresses.extend(self.other_managers())
        config.rejoin_addresses[:], self.rejoin_addresses = self.rejoin_addresses, []
        return config

    # Changes. The caller holds `lock`, except during startup.

    async def take_identity(self, issued: IssuedIdentity) -> None:
        """Store the identity `issued`, on disk and in memory."""
        is_manager = issued.role == NodeRole.NODE_ROLE_MANAGER
        async with self._identity_turn:
            key_pem = await asyncio.to_thread(self.keys.on_disk, issued.key_pem, is_manager)
            for directory, key in ((self.paths.identity, key_pem), (self.paths.open_identity, issued.key_pem)):
                await asyncio.to_thread(Identity.store, directory, issued.certificate_pem, key, issued.root_pem)
            if self.identity is None:
                self.identity = Identity(self.paths.open_identity)
            else:
                self.identity.reload()

    async def sign_locally(self) -> bool:
        """On a manager whose certificate is invalid, sign a new one locally. Return whether one was signed.

        The manager process must not be running.
        """
        identity = self.identity
        if identity is None or not identity.is_manager or certificate.is_good(identity.certificate, certificate.now()):
            return False
        former = identity.certificate
        try:
            issued = await asyncio.to_thread(
                sign_for_itself, self.paths.raft, self.keys.unlock_keys, identity, certificate.now()
            )
            await self.take_identity(issued)
            # Renew soon: the cluster must know the certificate in use, and the cluster's clock must set its lifetime.
            self.key_exposed, self.signing_error = True, ""
        except (FlotaError, StorageCorrupt, StorageLocked, OSError, ValueError) as error:
            self.signing_error = str(error)
            _log.error("this manager cannot sign a certificate for itself", reason=self.signing_error)
            return False
        _log.warning(
            "this manager has signed a certificate for itself: its previous one is not valid now",
            good_until=str(former.not_valid_after_utc),
            now=str(certificate.now()),
        )
        return True

    async def apply_manager_report(self, report: ManagerReport) -> None:
        """Keep the keys from the manager's report in memory, and encrypt or decrypt the stored private key to match."""
        self.manager_problem, self.manager_removed = report.trouble, report.removed
        self.keys = Keys.of_report(report)
        async with self._identity_turn:
            if self.identity is not None:
                await asyncio.to_thread(self._rewrite_key, self.identity)
        async with self._changed:
            self._keys_locked = report.locked
            self._changed.notify_all()

    async def until_keys_locked(self) -> None:
        """Wait until all of this manager's keys on disk are encrypted."""
        async with self._changed:
            await self._changed.wait_for(lambda: self._keys_locked)

    def _rewrite_key(self, identity: Identity) -> None:
        stored = Identity(self.paths.identity)
        if self.keys.is_right(stored.key_pem, identity.is_manager):
            return
        key_pem = self.keys.on_disk(identity.key_pem, identity.is_manager)
        Identity.store(self.paths.identity, identity.certificate_pem, key_pem, identity.root_pem)
        self.key_exposed |= self.keys.locked and not is_sealed(stored.key_pem)

    async def save_record(self) -> None:
        """Write the current record to disk."""
        assert self.record is not None
        await asyncio.to_thread(records.store, self.paths.record, copy.deepcopy(self.record))

    async def trust_root(self, identity: Identity, root_pem: bytes) -> None:
        """Switch to a new root certificate, which must have signed this node's certificate."""
        same = IssuedIdentity(
            identity.node_id, identity.cluster_id, identity.role, identity.certificate_pem, identity.key_pem, root_pem
        )
        await self.take_identity(same)

    async def renewed(self, issued: IssuedIdentity) -> None:
        """Store a renewed certificate, and apply its role."""
        was_manager = self.is_manager
        await self.take_identity(issued)
        if self.is_manager != was_manager:
            _log.info(
                "this node's role has changed", role=NodeRole.Name(issued.role).removeprefix("NODE_ROLE_").lower()
            )
            await self._follow_role()

    async def _follow_role(self) -> None:
        if self.is_manager:
            await self.manager.ensure_running(self.manager_config)
        else:
            await self.manager.stop()
            await self.manager.discard_spare()
            # If the node is promoted again, it joins as a new Raft member.
            if kept := await asyncio.to_thread(kept_logs.keep_if_marked, self.paths.raft):
                self.begin(kept_logs.report(kept))
            elif exists(self.paths.raft):
                # This is an ordinary demotion, not the restart of a worker.
                await self._remove_kept_logs()
            await asyncio.to_thread(_remove_tree, self.paths.raft)
            await _remove_checkouts(self.paths)
            self.keys, self.manager_problem = Keys(), ""

    async def run_outside_cluster(self) -> None:
        """Run the processes of a machine outside a cluster: the worker, and an idle spare manager process."""
        try:
            if self.worker.running:
                await self.worker.reconfigure(self.worker_config)
            else:
                await self.worker.ensure_running(self.worker_config)
        except ChildFailed as error:
            _log.warning("restarting the worker", reason=str(error))
        await self.worker.until_tried()
        try:
            await self.manager.prestart()
        except FlotaError as error:
            _log.warning("cannot prestart a manager process", reason=str(error))

    def forget(self) -> None:
        """Clear the membership state in memory."""
        self.record = self.identity = self.session = self.clone = self.move = None
        self.membership_error = self.signing_error = self.manager_problem = ""
        self.locked = self.key_exposed = self._keys_locked = self.addresses_changed = False
        self.keys, self.missing_addresses = Keys(), {}

    async def forget_files(self) -> None:
        """Remove the membership's files, except for the record."""
        for directory in (self.paths.identity, self.paths.open_identity, self.paths.raft):
            await asyncio.to_thread(_remove_tree, directory)
        await self._remove_kept_logs()
        await _remove_checkouts(self.paths)

    async def _remove_kept_logs(self) -> None:
        for kept in kept_logs.find(self.paths.raft):
            await asyncio.to_thread(_remove_tree, kept)

    # The worker's session.

    async def set_session(self, message: SessionMessage) -> None:
        """Record a new session message, and wake the waiters."""
        async with self._changed:
            self.session = message
            self._changed.notify_all()

    async def until_in_session(self) -> SessionMessage:
        """Wait until the worker has a session as this node."""
        async with self._changed:
            await self._changed.wait_for(
                lambda: (
                    self.session is not None
                    and self.identity is not None
                    and self.session.node.id == self.identity.node_id
                )
            )
        assert self.session is not None
        return self.session


async def _remove_checkouts(paths: NodePaths) -> None:
    """Remove the git checkouts that a crashed manager left. Call this when no manager will start and remove them."""
    if exists(paths.checkouts):
        try:
            await deep_trees.delete(paths.checkouts)
        except OSError as error:
            _log.warning("cannot remove the working trees of followed stacks", reason=str(error))


def _remove_tree(directory: Path) -> None:
    """Remove a directory tree if it exists. It is renamed first, so that a crash never leaves a partial tree."""
    doomed = directory.with_name(f"{directory.name}.removed")
    shutil.rmtree(doomed, ignore_errors=True)
    try:
        directory.rename(doomed)
    except FileNotFoundError:
        return
    sync_directory(directory.parent)
    shutil.rmtree(doomed)
