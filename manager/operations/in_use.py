"""Finds the users of an object in the reference index, and refuses to remove objects that are in use.

Pure, except that it reads the claims of writes in flight.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby
from typing import NamedTuple

from flota.manager.operations.reference_locks import Claims
from flota.manager.operations.references import publishes
from flota.manager.store import Transaction
from flota.manager.store.references import (
    CONFIG,
    CONFIG_NAME,
    FIELDS,
    FOLLOWING,
    HOST,
    IMAGE,
    INDEX,
    NETWORK,
    SECRET,
    SECRET_NAME,
)
from flota.manager.store.schema import KINDS
from flota.manager.store.versions import secret_in_effect, secrets_for
from flota.rpc.auth.site_certificates import summary, wildcard_of
from flota.rpc.errors import FailedPrecondition
from flota.specs.access.dashboard import host_of
from flota.specs.images.image_ownership import image_key
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.error_reasons import Reason
from flota.specs.routing.catalog import Catalog
from flota.specs.routing.certified_hosts import is_internal, validates_by_dns
from flota.specs.routing.resolving import resolve
from flota.specs.routing.reverse_proxy import AUTHORITY, CERTIFICATE, DNS, ISSUER, MIDDLEWARES, PURPOSE, USERS
from flota.specs.task_states import is_replica, is_wanted
from flota.specs.versions import (
    File,
    full_name,
    kind_of,
    name_of,
)
from flota.v1.objects_pb2 import Config, Network, Secret, Service
from flota.v1.routes_pb2 import HttpRoute

_NAMED = 10
NOTIFIER = "notifier"


class Use(NamedTuple):
    """A referrer of an object. The name is empty for a singleton, such as the cluster."""

    kind: str
    name: str = ""
    # The referrer resolves the object at each use, so `--force` may remove the object in order to replace it.
    yields: bool = False


_DASHBOARD = Use("the dashboard's route")
_ACME = Use("the swarm's ACME settings", yields=True)


def uses_of(tx: Transaction, obj: Secret | Config | Network) -> list[Use]:
    """Return all current users of the object. Versions that a rollback could restore do not count."""
    if isinstance(obj, Network):
        found = [*_referring(tx, NETWORK, obj.id), *(_of_ingress(tx) if obj.spec.ingress else ())]
    else:
        found = [*holders_of(tx, obj), *_following(tx, obj)]
        found += [*of_services(_held_at_gate(tx, kind_of(obj), obj.id)), *_by_purpose(tx, obj)]
    return sorted(set(found))


def holders_of(tx: Transaction, obj: File) -> set[Use]:
    """Return the users that keep this version of a secret or config until they are updated."""
    by_id, by_name = (SECRET, SECRET_NAME) if isinstance(obj, Secret) else (CONFIG, CONFIG_NAME)
    words = FIELDS.keys() - FOLLOWING
    return {*_referring(tx, by_id, obj.id, words), *_referring(tx, by_name, full_name(obj), words)}


def _following(tx: Transaction, obj: File) -> Iterator[Use]:
    for name in {full_name(obj), name_of(obj)}:
        if (secret := secret_in_effect(tx, name)) is not None and secret.id == obj.id:
            yield from _referring(tx, SECRET_NAME, name, FOLLOWING)


def uses_of_image(tx: Transaction, references: Iterable[str]) -> list[Use]:
    """Return the users of an image that is identified by any of these ids, digests or names."""
    return sorted({use for one in references for use in _referring(tx, IMAGE, image_key(one))})


def of_services(services: Iterable[Service]) -> list[Use]:
    return [Use("service", service.spec.annotations.name) for service in services]


def is_unused(tx: Transaction, secret: Secret, claims: Claims) -> bool:
    return not uses_of(tx, secret) and not claims.is_held(secret.id)


def check_unused(word: str, name: str, id: str, uses: Sequence[Use], claims: Claims, *, force: bool = False) -> None:
    """Raises FailedPrecondition if there are `uses`, or a service that is being stored refers to `id`."""
    if firm := [use for use in uses if not use.yields]:
        advice = next(
            (f"; to remove both: flota notify rm {shell_words(use.name)}" for use in firm if use.kind == NOTIFIER), ""
        )
        error = FailedPrecondition(f"{word} {name} is in use by {described(firm)}{advice}")
        if (word, name) == ("network", "ingress"):
            error.reason = Reason.INGRESS_IN_USE
        elif (first := min(firm)).kind == "service" and not advice:
            error.reason, error.names = Reason.IN_USE, {"kind": word, "name": name, "service": first.name}
        raise error
    if claims.is_held(id):
        raise FailedPrecondition(f"{word} {name} is in use by a service that is being created or updated")
    if uses and not force:
        advice = (
            f"change what uses it first, or remove it anyway: flota {shell_words(word)} rm --force {shell_words(name)}"
        )
        raise FailedPrecondition(f"{word} {name} is in use by {described(uses)}; {advice}")


def described(uses: Iterable[Use]) -> str:
    """Describe the uses, for example "services db, web and followed stack shop"."""
    parts = []
    for kind, group in groupby(sorted(uses), lambda use: use.kind):
        names = [use.name for use in group]
        more = f" and {len(names) - _NAMED} more" if len(names) > _NAMED else ""
        parts.append(f"{kind}{'s' * (len(names) > 1)} {', '.join(names[:_NAMED])}{more}".strip())
    return " and ".join(parts)


def _referring(tx: Transaction, target: str, key: str, words: Iterable[str] = FIELDS) -> Iterator[Use]:
    for word in words:
        kind = KINDS[word]
        for obj in tx.table(kind.message).by(INDEX, (target, key)):
            assert kind.name is not None
            yield (
                _ACME if word == "cluster" else Use(word.replace("_", " "), kind.name(obj), word == "followed_stack")
            )


def _of_ingress(tx: Transaction) -> list[Use]:
    dashboard = [_DASHBOARD] if any(map(host_of, tx.clusters)) else []
    return [*dashboard, *of_services(service for service in tx.services if publishes(service.spec))]


def _held_at_gate(tx: Transaction, word: str, id: str) -> list[Service]:
    """Return the services whose old version still needs this secret or config.

    While an update waits for its release command or canary, replicas are restarted with the old version.
    """
    ids = {task.service_id for task in tx.tasks.by(word, id) if is_replica(task) and is_wanted(task)}
    return [service for service in map(tx.services.get, sorted(ids)) if service is not None and service.gate.stage]


def _by_purpose(tx: Transaction, obj: Secret | Config) -> list[Use]:
    """Return the users of an object that the reverse proxy finds by its label, rather than through a field."""
    labels = obj.spec.annotations.labels
    purpose = labels.get(PURPOSE)
    if purpose in (USERS, MIDDLEWARES):
        return _of_middlewares(tx, obj)
    if not purpose or all(one.id != obj.id for one in secrets_for(tx, purpose)):
        return []
    # The managers automatically replace a certificate that they obtained themselves.
    if isinstance(obj, Secret) and purpose == CERTIFICATE and ISSUER not in labels:
        return routes_needing(tx, obj)
    if purpose == AUTHORITY:
        return _internal_routes(tx)
    if isinstance(obj, Secret) and purpose == DNS and any(validates_by_dns(one.spec.acme) for one in tx.clusters):
        return [] if _others(tx, obj) else [_ACME]
    return []


def _of_middlewares(tx: Transaction, obj: Secret | Config) -> list[Use]:
    """The services with a route that would change without this list of users or file of middlewares."""
    routed = [service for service in tx.services if any(route.HasField("router") for route in service.spec.routes)]
    if not routed:
        return []
    catalog = Catalog.of(tx.clusters, tx.services, (*tx.secrets, *tx.configs))
    before = [resolve(service, catalog) for service in routed]
    catalog.set_object(obj, removed=True)
    changed = (service for service, routes in zip(routed, before, strict=True) if resolve(service, catalog) != routes)
    return [use._replace(yields=True) for use in of_services(changed)]


def routes_needing(tx: Transaction, secret: Secret) -> list[Use]:
    """Return the route hosts that only the certificate in `secret` covers."""
    names = _host_names(secret)
    services = (service for name in names for service in tx.services.by(INDEX, (HOST, name)))
    hosts = {route.host for service in services for route in service.spec.routes} | set(map(host_of, tx.clusters))
    covered = {host for host in hosts if host in names or wildcard_of(host) in names}
    others = {name for other in _others(tx, secret) for name in _host_names(other)} if covered else set()
    return [Use("route", host, yields=True) for host in covered if others.isdisjoint((host, wildcard_of(host)))]


def _internal_routes(tx: Transaction) -> list[Use]:
    """Return the route hosts whose clients trust the swarm's own authority. The leader would replace it silently."""
    domains = [domain for cluster in tx.clusters for domain in cluster.spec.internal_domains]
    routes = (route for service in tx.services for route in service.spec.routes)
    hosts = {route.host for route in routes if route.protocol != HttpRoute.PROTOCOL_PASSTHROUGH}
    hosts.update(map(host_of, tx.clusters))
    return [Use("route", host, yields=True) for host in hosts if is_internal(host, domains)]


def _others(tx: Transaction, secret: Secret) -> list[Secret]:
    purpose = secret.spec.annotations.labels[PURPOSE]
    return [one for one in secrets_for(tx, purpose) if one.id != secret.id]


def _host_names(secret: Secret) -> Sequence[str]:
    found = summary(secret.spec.data)
    return found.names if found is not None else ()
