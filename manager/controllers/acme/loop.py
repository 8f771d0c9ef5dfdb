"""Obtains and renews certificates for the hosts of routes, one at a time, while this manager leads.

Certificates and ACME challenge responses are secrets with the label `flota.front-door`, which every node with a reverse
proxy receives. Each iteration reads the store and takes one step.
"""

import asyncio
import datetime
from collections.abc import Awaitable, Callable, Collection, Coroutine
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import structlog

from flota.base.background import cancel
from flota.manager.ca.certificates import EARLIEST
from flota.manager.certificates.certificate_info import Facts, read
from flota.manager.certificates.internal_ca import Authority
from flota.manager.certificates.settings import Settings, dns_credentials_of, settings_of
from flota.manager.clocks.clock import seconds
from flota.manager.controllers.acme import client_process, records
from flota.manager.controllers.acme.client_process import Refused
from flota.manager.controllers.acme.plan import Failure, due_times, hosts_of, is_hasty, next_check, plan, time_in_window
from flota.manager.controllers.acme.records import Stored, routing_services
from flota.manager.operations import Operations
from flota.manager.store import Transaction, WatchClosed
from flota.manager.store.references import INDEX, SECRET
from flota.manager.store.versions import secrets_for
from flota.rpc.auth.callers import Caller
from flota.rpc.auth.site_certificates import ByHost, is_valid
from flota.rpc.errors import InvalidArgument
from flota.specs.routing.certified_hosts import is_internal, is_ordered
from flota.specs.routing.reverse_proxy import AUTHORITY, CERTIFICATE, CHALLENGE, PURPOSE
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.objects_pb2 import Cluster

_log = structlog.get_logger("acme")
_SERVER, _CONTACT = records.SERVER_FAILURE, records.CONTACT_FAILURE
# The source label for a certificate that an earlier release obtained from an unknown server.
_UNKNOWN = "unknown"
# The loop sleeps for at most _MAX_SLEEP seconds, because the wall clock may jump. A failed request for renewal
# information (ARI) is retried after _ADVICE_RETRY seconds.
_MAX_SLEEP, _ADVICE_RETRY = 600.0, 3600.0
# Certificates per renewal information job, limited so that orders need not wait long.
_ADVICE_BATCH = 50
# A DNS record that could not be removed is tried again after _REMOVAL_RETRY seconds, up to the age of _MAX_RECORD_AGE.
_REMOVAL_RETRY, _MAX_RECORD_AGE = 600.0, 86400.0
# After a change, the next iteration is delayed by one second per this many services with routes.
_ROUTES_PER_SECOND = 500


@dataclass(frozen=True)
class _View:
    """The inputs of one iteration."""

    now: float
    cluster: Cluster
    settings: Settings | None
    # The internal authority. None if it does not cover all internal domains or is close to expiry.
    authority: Authority | None
    # `routed` lists the hosts of all routes. The `internal` hosts get certificates from the internal CA, and the
    # `public` hosts from the ACME server.
    routed: list[str]
    internal: list[str]
    public: list[str]
    certificates: list[Stored]
    failures: dict[str, Failure]

    def is_current(self, one: Stored) -> bool:
        """Whether a certificate still counts for its hosts. One from a former server or authority does not."""
        if one.facts.is_internal:
            # A future start means that the signing clock was ahead, unless the current clock is obviously wrong.
            is_early = EARLIEST.timestamp() < self.now < one.facts.begin
            return self.authority is not None and one.facts.issuer == self.authority.name and not is_early
        if one.is_managed:
            return self.settings is None or one.label(records.SOURCE) == self.settings.source
        return one.facts.begin <= self.now

    def good(self, internal: bool) -> list[Facts]:
        """Return the current certificates. Certificates from the internal CA are included only with `internal`."""
        return [
            one.facts for one in self.certificates if (internal or not one.facts.is_internal) and self.is_current(one)
        ]

    def ordered_with(self, host: str) -> list[str]:
        """Return the hosts of one order. A wildcard takes its parent name along, if that has a route.

        A name that has a user's certificate does not need it, and one whose own order fails could fail this one.
        """
        name = host.removeprefix("*.")
        has_own = any(not one.is_managed and one.facts.covers(name) for one in self.certificates)
        is_wanted = name != host and name in self.public and name not in self.failures and not has_own
        return [host, name] if is_wanted else [host]

    def managed(self, host: str) -> Stored | None:
        """Return the managed certificate that a new one for the host would replace."""
        return next((one for one in self.certificates if one.is_managed and one.host == host), None)


class CertificateLoop:
    """The certificate control loop. Runs on the leader."""

    name = "acme"

    def __init__(self, operations: Operations, node_id: str) -> None:
        self._store, self._clock = operations.store, operations.clock
        self._secrets = records.Secrets(operations, Caller(Kind.CALLER_MANAGER, node_id=node_id))
        # A cache of parsed certificates, keyed by PEM content.
        self._facts: dict[bytes, Facts | None] = {}
        # The time of the next renewal information (ARI) request, by ARI id. A new leader requests it immediately.
        self._checks: dict[str, float] = {}
        # The time of the next attempt to remove a DNS record, by its value and the ids of the credentials' secrets.
        self._removals: dict[tuple[str, tuple[str, ...]], float] = {}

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
                        async with asyncio.timeout(wait and min(wait, _MAX_SLEEP)):
                            await changes.next()
                            # Each iteration reads all routes and certificates, so batch the changes in a large swarm.
                            await asyncio.sleep(self._store.services.count("routed", True) / _ROUTES_PER_SECOND)

    async def _round(self) -> float | None:
        """Run one iteration. Returns the seconds until the next is due, if any."""
        view = await self._view()
        if view is None:
            return None
        if await self._tidy(view):
            return 0
        due = plan(view.internal, view.good(internal=True), {}, view.now)
        if due.host:
            await self._sign(due.host, view)
            return 0
        if await self._remove_records(view):
            return 0
        wakes = [due.wake_at, *(one.facts.end for one in view.certificates if one.facts.end > view.now)]
        wakes += self._removals.values()
        if view.settings is not None:
            at, job = self._next_job(view, view.settings)
            if job is not None:
                await self._unless_changed(view.settings, job)
                return 0
            wakes.append(at)
        return min((max(at - view.now, 1.0) for at in wakes if at is not None), default=None)

    async def _view(self) -> _View | None:
        certificates = await self._certificates()
        cluster, settings, now = self._store.cluster, settings_of(self._store), self._clock.now()
        if cluster is None:
            return None
        domains, authority = cluster.spec.internal_domains, None
        for secret in secrets_for(self._store, AUTHORITY)[:1]:
            certificate, mark, key = secret.spec.data.partition(b"-----BEGIN PRIVATE")
            found = Authority(certificate, mark + key)
            authority = found if found.is_for(domains, _moment(now)) else None
        hosts = hosts_of(routing_services(self._store), wildcards=True) if domains or settings or certificates else []
        internal = [host for host in hosts if is_internal(host, domains)]
        if settings is None:
            return _View(now, cluster, None, authority, hosts, internal, [], certificates, {})
        public = [host for host in hosts if is_ordered(host, cluster.spec.acme) and not is_internal(host, domains)]
        failures = records.failures_of(cluster, settings.digest)
        return _View(now, cluster, settings, authority, hosts, internal, public, certificates, failures)

    async def _certificates(self) -> list[Stored]:
        secrets = secrets_for(self._store, CERTIFICATE)
        known, self._facts = self._facts, {}
        for pem in (secret.spec.data for secret in secrets):
            self._facts[pem] = known[pem] if pem in known else await asyncio.to_thread(_read, pem)
        return [Stored.of(secret, facts) for secret in secrets if (facts := self._facts[secret.spec.data])]

    async def _tidy(self, view: _View) -> bool:
        """Remove unused secrets, and update labels and failure records. Return whether anything was written."""
        steps: list[Callable[[], Awaitable[None]]] = []
        for one in view.certificates:
            if one.is_managed and not one.facts.is_internal and not one.label(records.SOURCE):
                labels = {records.SOURCE: _presumed_source(one.facts, view.settings)}
                steps.append(partial(self._secrets.relabel, one.secret, labels))
        # Remove no certificate until all have a source label, because the source decides which are obsolete.
        obsolete = [] if steps else [one.secret for one in _obsolete(view)]
        waste = (*secrets_for(self._store, CHALLENGE), *obsolete)
        if unused := [one for one in waste if not self._store.services.by(INDEX, (SECRET, one.id))]:
            steps.append(partial(self._secrets.remove, unused))
        due = {
            host for host, at in due_times(view.public, view.good(internal=False), view.now).items() if at <= view.now
        }
        # Keep a backoff after its route is removed, so that redeploying does not hit the server's rate limits.
        failures = {
            key: one for key, one in view.failures.items() if key in due or key == _CONTACT or one.again_at > view.now
        }
        if stale := view.cluster.certificate_retries.keys() - failures.keys():
            steps.append(partial(self._store.update, partial(records.remove_failures, keys=stale)))
        problems = {host: last.why for host in due if (last := failures.get(host) or failures.get(_SERVER))}
        steps += [
            partial(self._store.update, partial(records.tell, service_id=service.id, problems=problems))
            for service in self._store.services
            if (problems or service.certificate_troubles) and records.misinformed(service, problems)
        ]
        for step in steps:
            await step()
        return bool(steps)

    async def _remove_records(self, view: _View) -> bool:
        """Remove the DNS records of orders, however those have ended. Return whether any removal was due."""
        stored, credentials = view.cluster.challenge_records, dns_credentials_of(self._store)
        keys = [(one.value, credentials.secrets) for one in stored]
        self._removals = {key: self._removals.get(key, view.now) for key in keys}
        due = [one for one in stored if self._removals[one.value, credentials.secrets] <= view.now]
        if not due:
            return False
        # The newest go first, so that a provider that no longer answers does not use up the job's time.
        done = await client_process.remove_records(due[::-1], credentials)
        for one in due:
            self._removals[one.value, credentials.secrets] = self._clock.now() + _REMOVAL_RETRY
            if one.value not in done and view.now - seconds(one.created_at) > _MAX_RECORD_AGE:
                _log.warning("giving up the removal of a DNS record", record=one.name)
                done.add(one.value)
        if done:
            await self._store.update(partial(records.forget_records, values=done))
        return True

    async def _sign(self, host: str, view: _View) -> None:
        """Sign a certificate with the internal authority."""
        moment, authority = _moment(view.now), view.authority
        if authority is None:
            authority = await asyncio.to_thread(Authority.make, view.cluster.spec.internal_domains, moment)
            former = next(iter(secrets_for(self._store, AUTHORITY)), None)
            content = authority.certificate + authority.key
            await self._secrets.put(former, "internal-ca", content, {PURPOSE: AUTHORITY})
        await self._store.update(partial(records.show_root, root=authority.certificate))
        await self._keep(host, await asyncio.to_thread(authority.issue, host, moment), "internal", view)
        _log.info("signed a certificate for an internal host", host=host)

    async def _keep(self, host: str, pem: bytes, source: str, view: _View) -> None:
        former, name = view.managed(host), records.certificate_name(host)
        labels = {PURPOSE: CERTIFICATE, records.SOURCE: source, records.OBTAINED: str(int(self._clock.now()))}
        await self._secrets.put(former.secret if former else None, name, pem, labels)

    def _next_job(self, view: _View, settings: Settings) -> tuple[float | None, Coroutine[Any, Any, None] | None]:
        """Return (None, job) if an ACME job is due now, otherwise (the next due time or None, None)."""
        now, failures = view.now, view.failures
        if _SERVER in failures and failures[_SERVER].again_at > now:
            return failures[_SERVER].again_at, None
        due = plan(view.public, view.good(internal=False), failures, now)
        if due.host:
            return None, self._obtain(due.host, view, settings)
        wakes = [] if due.wake_at is None else [due.wake_at]
        account = client_process.account_of(self._store, settings)
        registered_contact = (
            account.spec.annotations.labels.get(records.CONTACT) if account is not None else settings.contact
        )
        # Skip the contact update while orders fail, since each order also attempts it.
        if registered_contact != settings.contact and not failures.keys() - {_CONTACT}:
            if _CONTACT not in failures or failures[_CONTACT].again_at <= now:
                return None, self._update_contact(view, settings)
            wakes.append(failures[_CONTACT].again_at)
        hosts = set(view.public)
        advisable = {
            one.facts.ari_id: one
            for one in view.certificates
            if one.label(records.SOURCE) == settings.source and one.host in hosts
            if one.facts.ari_id and now < one.facts.end
        }
        self._checks = {ari_id: self._checks.get(ari_id, now) for ari_id in advisable}
        if waiting := [advisable[ari_id] for ari_id, at in self._checks.items() if at <= now]:
            return None, self._take_advice(waiting[:_ADVICE_BATCH], settings)
        return min([*wakes, *self._checks.values()], default=None), None

    async def _unless_changed(self, settings: Settings, job: Coroutine[Any, Any, None]) -> None:
        """Run the job, and cancel it if the settings change."""

        async def until_changed() -> None:
            while settings_of(self._store) == settings:
                with suppress(WatchClosed), self._store.watch("secret", "cluster") as changes:
                    await changes.next()

        # A task group would wrap the store's errors, whose types the leader's supervisor must distinguish.
        tasks = asyncio.create_task(job), asyncio.create_task(until_changed())
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            await cancel(*tasks)
        for task in done:
            task.result()

    async def _obtain(self, host: str, view: _View, settings: Settings) -> None:
        """Ask for a certificate; a failure is recorded, and shown to users."""
        _log.info("asking for a certificate", host=host, server=settings.server)
        former = view.managed(host)
        renewed = former if former is not None and former.label(records.SOURCE) == settings.source else None
        life = renewed.facts.life if renewed else 0.0
        try:
            hosts = view.ordered_with(host) if settings.dns_provider else [host]
            pem = await client_process.obtain(self._secrets, settings, hosts, renewed.facts.ari_id if renewed else "")
            facts = await asyncio.to_thread(_read, pem)
            if facts is None or host not in facts.names:
                raise Refused("the server has sent no certificate for this host and key")
        except Refused as refused:
            has_one = any(one.facts.covers(host) for one in view.certificates)
            why = f"the present one could not be replaced: {refused.why}" if has_one else refused.why
            await self._fail(host, replace(refused, why=why), view, settings, life)
            return
        await self._keep(host, pem, settings.source, view)
        obtained = renewed.label(records.OBTAINED) if renewed else ""
        if renewed and obtained.isdecimal() and is_hasty(renewed.facts, int(obtained), view.now):
            await self._fail(host, Refused("new certificates are due for renewal at once"), view, settings, life)
        else:
            await self._clear_failure(host, view)

    async def _update_contact(self, view: _View, settings: Settings) -> None:
        try:
            await client_process.update_contact(self._secrets, settings)
        except Refused as refused:
            await self._fail(_CONTACT, refused, view, settings)
        else:
            await self._clear_failure(_CONTACT, view)

    async def _take_advice(self, certificates: Collection[Stored], settings: Settings) -> None:
        """Fetch and store renewal windows. A certificate without a new window keeps its previous one."""
        answers = await client_process.advice(settings, [one.facts.ari_id for one in certificates])
        for one in certificates:
            ari_id = one.facts.ari_id
            answer = answers.get(ari_id, {"retry_after": _ADVICE_RETRY})
            self._checks[ari_id] = next_check(self._clock.now(), answer["retry_after"])
            if window := answer.get("window"):
                labels = {records.ADVICE: f"{ari_id} {int(time_in_window(ari_id, *window))}"}
                await self._secrets.relabel(one.secret, labels)

    async def _fail(self, key: str, refused: Refused, view: _View, settings: Settings, life: float = 0.0) -> None:
        previous = view.failures.get(key)
        failure = Failure(1, self._clock.now(), refused.why, refused.retry_after, life).after(previous)
        _log.warning("waiting to ask again", subject=key, reason=failure.why, again_in=failure.again_at - failure.at)

        def record(tx: Transaction) -> None:
            records.set_failure(tx, key, failure, settings.digest, previous.requested_at if previous else 0.0)
            if refused.for_all:
                records.set_failure(tx, _SERVER, replace(failure, count=1), settings.digest)

        await self._store.update(record)

    async def _clear_failure(self, key: str, view: _View) -> None:
        if key in view.failures:
            await self._store.update(partial(records.remove_failures, keys=[key]))


def _obsolete(view: _View) -> list[Stored]:
    """Managed certificates that will not be renewed, because they are superseded or have expired unused."""
    now = view.now
    due = [
        one for one in view.certificates if one.is_managed and not (view.is_current(one) and now < one.facts.renew_at)
    ]
    if not due:
        return []
    fresh = {
        internal: ByHost(one for one in view.good(internal) if is_valid(one, now) and now < one.renew_at)
        for internal in (True, False)
    }

    def is_obsolete(one: Stored) -> bool:
        hosts = {one.host, *(name for name in one.facts.names if name in view.routed)}
        if all(fresh[is_internal(host, view.cluster.spec.internal_domains)].covering(host) for host in hosts):
            return True
        # Keep an expired certificate while it has a route, which would otherwise stop redirecting clients to HTTPS.
        return one.facts.end <= now and not any(map(one.facts.covers, view.routed))

    return list(filter(is_obsolete, due))


def _presumed_source(facts: Facts, settings: Settings | None) -> str:
    """Guess the source of a certificate from an earlier release, which did not record it.

    Assume the configured server if plausible, because replacing all such certificates could hit its rate limits.
    """
    if settings is None or ("(STAGING)" in facts.issuer and "staging" not in settings.server):
        return _UNKNOWN
    return settings.source


def _read(pem: bytes) -> Facts | None:
    with suppress(InvalidArgument):
        return read(pem)
    return None


def _moment(now: float) -> datetime.datetime:
    return datetime.datetime.fromtimestamp(now, datetime.UTC)
