"""The swarm's ACME settings, with the secrets that belong to them."""

import hashlib
import re
from dataclasses import dataclass, field

from flota.manager.certificates.dns_credentials import variables
from flota.manager.store import Store
from flota.manager.store.versions import secret_in_effect, secrets_for
from flota.rpc.errors import InvalidArgument
from flota.specs.routing.certified_hosts import validates_by_dns
from flota.specs.routing.reverse_proxy import DNS, EAB, PURPOSE
from flota.specs.sort_keys import creation_order

LETS_ENCRYPT = "https://acme-v02.api.letsencrypt.org/directory"
_BINDING = re.compile(r"([\x21-\x7e]{1,256}):([A-Za-z0-9_+/-]{16,1024})={0,2}")


@dataclass(frozen=True)
class DnsCredentials:
    """The variables of the secrets for DNS records."""

    variables: dict[str, str] = field(default_factory=dict, repr=False)
    secrets: tuple[str, ...] = ()
    # Why a secret cannot be read. Releases before 0.12.0 have stored any content.
    fault: str = ""


@dataclass(frozen=True)
class Settings:
    """See AcmeConfig."""

    server: str
    server_root: str
    email: str
    profile: str
    dns_command: str
    dns_provider: str
    dns_credentials: DnsCredentials
    eab_secret: str
    # The key id is empty if the secret named by `eab_secret` does not exist.
    eab_key_id: str
    eab_key: str = field(repr=False)
    # Ids of the secrets that were read.
    secrets: tuple[str, ...]

    @property
    def source(self) -> str:
        """Identifies the certificate source. Certificates from a different source are replaced."""
        return f"{self.server} {_digest(''.join(self.server_root.split()), self.profile)}"

    @property
    def digest(self) -> str:
        """A digest that changes with any setting.

        Users can read it, so it covers the secrets' ids and not their data.
        """
        return _digest(self.source, self.email, self.dns_provider or self.dns_command, self.eab_secret, *self.secrets)

    @property
    def contact(self) -> str:
        """A digest that changes when the account's e-mail address must be updated on the server."""
        return _digest(self.server, self.email)


def settings_of(store: Store) -> Settings | None:
    """Return the ACME settings, or None if ACME is not configured."""
    if store.cluster is None or not ((config := store.cluster.spec.acme).email or config.server):
        return None
    credentials = dns_credentials_of(store) if validates_by_dns(config) else DnsCredentials()
    used = credentials.secrets
    key_id = key = ""
    eab = secret_in_effect(store, config.eab_secret)
    if eab is not None and eab.spec.annotations.labels.get(PURPOSE) == EAB:
        key_id, key = read_binding(eab.spec.data)
        used += (eab.id,)
    return Settings(
        config.server or LETS_ENCRYPT, config.server_root, config.email, config.profile, config.dns_command,
        config.dns_provider, credentials, config.eab_secret, key_id, key, used,
    )  # fmt: skip


def dns_credentials_of(store: Store) -> DnsCredentials:
    """Read the secrets for DNS records. A variable of a newer secret replaces that of an older one."""
    secrets = sorted(secrets_for(store, DNS), key=lambda one: (creation_order(one.meta), one.id))
    found, fault = dict[str, str](), ""
    for secret in secrets:
        try:
            found |= variables(secret.spec.data)
        except InvalidArgument as error:
            fault = f"secret {secret.spec.annotations.name}: {error}, store it as a new secret, and remove this one"
    return DnsCredentials(found, tuple(one.id for one in secrets), fault)


def read_binding(data: bytes) -> tuple[str, str]:
    """The key id, and the HMAC key in base64url. Raises InvalidArgument."""
    found = _BINDING.fullmatch(data.decode(errors="replace").strip())
    if found is None or len(found[2]) % 4 == 1:
        raise InvalidArgument("an external account binding is one line, KEY_ID:HMAC_KEY, with the key in base64url")
    return found[1], found[2].replace("+", "-").replace("/", "_")


def _digest(*parts: str) -> str:
    return hashlib.sha256("\0".join(parts).encode()).hexdigest()[:12]
