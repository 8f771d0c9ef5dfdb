"""Gets and renews certificates for the hosts of routes, one after the other, while this manager leads.

A certificate is a secret with the label `flota.front-door`, which every node with a front door gets; so is the answer
to the ACME server's challenge. A separate process talks to the server (client.py).
"""

import asyncio
import datetime
import json
import sys
from collections.abc import Collection, Iterable
from contextlib import suppress
from typing import Any

import structlog

from flota.manager.clock import Clock
from flota.manager.controllers.acme import dns_command
from flota.manager.controllers.acme.dns_command import variables
from flota.manager.controllers.acme.facts import Facts, read
from flota.manager.controllers.acme.internal_ca import Authority, is_internal
from flota.manager.controllers.acme.plan import Failure, hosts_of, plan
from flota.manager.store import Store, Transaction, WatchClosed
from flota.rpc.errors import FlotaError, InvalidArgument
from flota.specs.constraints import node_fits
from flota.v1.front_door import ACCOUNT, AUTHORITY, CERTIFICATE, CHALLENGE, DNS, PURPOSE
from flota.v1.ids import new_id
from flota.v1.objects_pb2 import Cluster, Secret, Service
from flota.v1.specs_pb2 import AcmeConfig
from flota.v1.types_pb2 import NodeState

_log = structlog.get_logger("acme")
LETS_ENCRYPT = "https://acme-v02.api.letsencrypt.org/directory"
_CLIENT = (sys.executable, "-P", "-m", "flota.manager.controllers.acme.client")
# Seconds for a whole conversation, for nodes to know what to answer, and for one node's answer.
_LIMIT, _SPREAD, _ANSWER = 300.0, 20.0, 2.0
_LONGEST_LINE = 1 << 20
# Seconds in which a process that was replaced accepts its last connection.
_MOMENT = 0.5
_ISSUER = "flota.front-door.issuer"


class CertificateLoop:
    """A loop of the leader."""

    name = "acme"

    def __init__(self, store: Store, clock: Clock) -> None:
        self._store = store
        self._clock = clock
        self._failures: dict[str, Failure] = {}
        # Of secrets, by their ids and versions.
        self._facts: dict[tuple[str, int], Facts | None] = {}

    async def run(self) -> None:
        """Runs until cancelled."""
        while True:
            with suppress(WatchClosed), self._store.watch("service", "secret", "cluster") as changes:
                while True:
                    changes.drain()
                    wait = await self._round()
                    if wait == 0:
                        continue
                    with suppress(TimeoutError):
                        async with asyncio.timeout(wait):
                            await changes.next()

    async def _round(self) -> float | None:
        """Get the certificate of one host that needs one; returns the seconds until the next one is due, if any."""
        cluster, now = self._store.cluster, self._clock.now()
        if cluster is None:
            return None
        wakes = []
        domains, config, certificates = cluster.spec.internal_domains, self._config(), self._certificates()
        hosts = hosts_of(self._store.services, wildcards=True)
        own = [host for host in hosts if is_internal(host, domains)]
        authority = self._authority()
        if own:
            # A root for fewer domains, or at its end, signs nothing more.
            fit = authority if authority is not None and authority.is_for(domains, _moment(now)) else None
            good = [one for one in certificates if not one.is_internal or (fit is not None and one.issuer == fit.name)]
            due = plan(own, good, {}, now)
            if due.host:
                await self._sign(due.host, fit, domains)
                return 0
            wakes.append(due.wake_at)
        if config is not None:
            others = [host for host in hosts if host not in own and (config.dns_command or not host.startswith("*"))]
            due = plan(others, [one for one in certificates if not one.is_internal], self._failures, now)
            if due.host:
                await self._obtain(due.host, config)
                return 0
            wakes.append(due.wake_at)
        return min((max(at - now, 1.0) for at in wakes if at is not None), default=None)

    def _authority(self) -> Authority | None:
        for secret in self._of(AUTHORITY):
            certificate, mark, key = secret.spec.data.partition(b"-----BEGIN PRIVATE")
            return Authority(certificate, mark + key)
        return None

    async def _sign(self, host: str, authority: Authority | None, domains: Collection[str]) -> None:
        """Sign a certificate with the internal authority."""
        moment = _moment(self._clock.now())
        if authority is None:
            authority = await asyncio.to_thread(Authority.make, domains, moment)
            await self._keep("internal-ca", AUTHORITY, (authority.certificate + authority.key).decode())
        root = authority.certificate
        await self._store.update(lambda tx: _show_root(tx, root))
        await self._keep(f"acme.{host}", CERTIFICATE, (await asyncio.to_thread(authority.issue, host, moment)).decode())
        await self._store.update(lambda tx: _tell(tx, host, ""))
        _log.info("signed a certificate for an internal host", host=host)

    def _config(self) -> AcmeConfig | None:
        """The configured ACME server; None = none."""
        cluster = self._store.cluster
        if cluster is None or not (cluster.spec.acme.email or cluster.spec.acme.server):
            return None
        return cluster.spec.acme

    def _certificates(self) -> list[Facts]:
        known, self._facts = self._facts, {}
        for secret in self._of(CERTIFICATE):
            key = secret.id, secret.meta.version.index
            if key not in known:
                known[key] = None
                with suppress(InvalidArgument):
                    known[key] = read(secret.spec.data)
            self._facts[key] = known[key]
        return [one for one in self._facts.values() if one is not None]

    def _of(self, purpose: str) -> Iterable[Secret]:
        return [one for one in self._store.secrets if one.spec.annotations.labels.get(PURPOSE) == purpose]

    async def _obtain(self, host: str, config: AcmeConfig) -> None:
        """Ask for a certificate; a failure is remembered, and shown to users."""
        _log.info("asking for a certificate", host=host, server=config.server or LETS_ENCRYPT)
        try:
            async with asyncio.timeout(_LIMIT + (dns_command.LIMIT if config.dns_command else 0)):
                error = await self._converse(host, config)
        except TimeoutError:
            error = f"no certificate within {_LIMIT:.0f} s"
        except (OSError, FlotaError) as failure:
            error = str(failure)
        finally:
            await self._store.update(self._forget_challenges)
        if error:
            count = self._failures[host].count + 1 if host in self._failures else 1
            failed = self._failures[host] = Failure(count, self._clock.now(), error)
            _log.warning("no certificate", host=host, reason=error, again_in=failed.again_at - failed.at)
        else:
            self._failures.pop(host, None)
        await self._store.update(lambda tx: _tell(tx, host, error))

    async def _converse(self, host: str, config: AcmeConfig) -> str:
        """Run client.py and answer its requests; returns why there is no certificate, "" if there is one."""
        account = next(iter(self._of(ACCOUNT)), Secret())
        order = {
            "server": config.server or LETS_ENCRYPT,
            "server_root": config.server_root,
            "email": config.email,
            "account_key": account.spec.data.decode(),
            "host": host,
            "dns": bool(config.dns_command),
        }
        environment = {k: v for secret in self._of(DNS) for k, v in variables(secret.spec.data.decode()).items()}
        records: list[tuple[str, str]] = []
        pipe, nothing = asyncio.subprocess.PIPE, asyncio.subprocess.DEVNULL
        process = await asyncio.create_subprocess_exec(
            *_CLIENT, stdin=pipe, stdout=pipe, stderr=nothing, limit=_LONGEST_LINE
        )
        assert process.stdin is not None
        assert process.stdout is not None
        try:
            process.stdin.write(f"{json.dumps(order)}\n".encode())
            async for line in process.stdout:
                said: dict[str, Any] = json.loads(line)
                if "account_key" in said:
                    await self._keep("acme.account", ACCOUNT, said["account_key"])
                elif "path" in said:
                    await self._keep(f"acme.challenge.{host}", CHALLENGE, f"{said['path']} {said['answer']}")
                    await self._until_answered(host, said["path"], said["answer"])
                    process.stdin.write(b"ready\n")
                elif "record" in said:
                    records.append((said["record"], said["answer"]))
                    if error := await dns_command.run(config.dns_command, "present", *records[-1], environment):
                        return error
                    process.stdin.write(b"ready\n")
                elif "certificate" in said:
                    await self._keep(f"acme.{host}", CERTIFICATE, said["certificate"] + said["key"])
                    return ""
                else:
                    return str(said["error"])
            return "the client ended without a word"
        finally:
            if process.returncode is None:
                with suppress(ProcessLookupError):
                    process.kill()
            await process.wait()
            for record in records:
                if error := await dns_command.run(config.dns_command, "cleanup", *record, environment):
                    _log.warning("a record stays in DNS", record=record[0], reason=error)

    async def _keep(self, name: str, purpose: str, content: str) -> None:
        """Write a secret of ours, or a newer content of it."""

        def change(tx: Transaction) -> None:
            stored = tx.secrets.by_name(name)
            changed = Secret(id=new_id())
            if stored is not None:
                changed.CopyFrom(stored)
            changed.spec.annotations.name = name
            changed.spec.annotations.labels.update({PURPOSE: purpose, _ISSUER: "acme"})
            changed.spec.data = content.encode()
            if stored is None:
                tx.create(changed)
            else:
                tx.update(changed)

        await self._store.update(change)

    def _forget_challenges(self, tx: Transaction) -> None:
        for secret in self._of(CHALLENGE):
            if tx.secrets.get(secret.id) is not None:
                tx.remove(secret)

    async def _until_answered(self, host: str, path: str, answer: str) -> None:
        """Wait until all nodes answer the challenge, as the server may ask any of them, and once only. Not for ever."""
        cluster = self._store.cluster
        constraints = cluster.spec.front_door_constraints if cluster is not None else ()
        silent = {
            node.status.address: node.description.hostname
            for node in self._store.nodes
            if node.status.state == NodeState.NODE_STATE_READY
            and not node.description.door_trouble
            and node_fits(constraints, node)
        }
        with suppress(TimeoutError):
            async with asyncio.timeout(_SPREAD):
                while silent:
                    said = await asyncio.gather(*(_ask(address, host, path) for address in silent))
                    right = [address for address, one in zip(silent, said, strict=True) if one.endswith(answer)]
                    for address in right:
                        del silent[address]
                    if silent:
                        await asyncio.sleep(0.1)
        await asyncio.sleep(_MOMENT)
        if silent:
            _log.warning("nodes do not answer the ACME server's question yet", nodes=sorted(silent.values()))


async def _ask(address: str, host: str, path: str) -> str:
    """What a node answers at port 80."""
    try:
        async with asyncio.timeout(_ANSWER):
            reader, writer = await asyncio.open_connection(address, 80)
            try:
                writer.write(f"GET {path} HTTP/1.0\r\nHost: {host}\r\n\r\n".encode())
                return (await reader.read(4096)).decode(errors="replace").strip()
            finally:
                writer.close()
    except (OSError, TimeoutError):
        return ""


def _moment(now: float) -> datetime.datetime:
    return datetime.datetime.fromtimestamp(now, datetime.UTC)


def _show_root(tx: Transaction, root: bytes) -> None:
    """`flota swarm ca --internal` reads the root from the cluster object, as the content of secrets is never shown."""
    stored = next(iter(tx.clusters), None)
    if stored is not None and stored.internal_root != root:
        changed = Cluster()
        changed.CopyFrom(stored)
        changed.internal_root = root
        tx.update(changed)


def _tell(tx: Transaction, host: str, trouble: str) -> None:
    """Write into the services with a route of the host what is wrong, or that nothing is."""
    for service in list(tx.services):
        if any(route.host == host for route in service.spec.routes):
            if service.certificate_troubles.get(host, "") == trouble:
                continue
            changed = Service()
            changed.CopyFrom(service)
            changed.certificate_troubles.pop(host, None)
            if trouble:
                changed.certificate_troubles[host] = trouble
            tx.update(changed)
