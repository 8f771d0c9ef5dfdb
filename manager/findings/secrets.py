"""Findings about the secrets and configs of a service."""

from collections.abc import Iterator

from flota.manager.operations.in_use import described, routes_needing
from flota.manager.store import Store, Transaction
from flota.manager.store.versions import current_version, secrets_for, table_of
from flota.specs.findings import Finding
from flota.specs.routing.reverse_proxy import CERTIFICATE
from flota.specs.services.secret_variables import find_secret, secrets_in
from flota.specs.versions import KINDS, full_name, name_of, named_by
from flota.v1.specs_pb2 import ServiceSpec


def carriage_returns(tx: Transaction, spec: ServiceSpec) -> Iterator[Finding]:
    """Warn of each variable that gets a secret with a Windows line ending. Only the newline is removed from it."""
    container = spec.task.container
    for variable in (*container.env, *(each for step in container.pre_start for each in step.env)):
        name, _, value = variable.partition("=")
        for target in filter(None, secrets_in(value)):
            index = find_secret(container, target)
            secret = None if index is None else tx.secrets.get(container.secrets[index].secret_id)
            if secret is not None and secret.spec.data.endswith((b"\r", b"\r\n")):
                text = f"secret {full_name(secret)} ends in a carriage return (\\r), which the variable {name} gets too"
                yield Finding(text, remedy="store it without the Windows line ending", key="environment")


def withdrawn_certificates(store: Store, tx: Transaction) -> Iterator[Finding]:
    """Warn of the routes that lose their certificate, because the trial `tx` replaces it with one for fewer hosts."""
    served = {secret.id for secret in secrets_for(tx, CERTIFICATE)}
    for secret in secrets_for(store, CERTIFICATE):
        if secret.id not in served and (routes := routes_needing(tx, secret)):
            text = (
                f"certificate {full_name(secret)} is no longer served, and no other covers {described(sorted(routes))}"
            )
            yield Finding(text, remedy="add the hosts to the new certificate, or store the old one under another name")


def replaced_versions(tx: Transaction, before: ServiceSpec, after: ServiceSpec) -> Iterator[Finding]:
    """Warn if an update adds a version that is not current. Docker's clients send the id of the first version."""
    for kind in KINDS:
        for name in sorted(named_by([after], kind) - named_by([before], kind)):
            version = table_of(tx, kind).by_name(name)
            current = current_version(tx, kind, name_of(version)) if version is not None else None
            if current is not None and full_name(current) != name:
                yield Finding(f"{kind} {name} was rotated: the current version is {full_name(current)}")
