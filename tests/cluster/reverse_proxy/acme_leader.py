"""The leader's loop of certificates, on a store of its own."""

import time
from pathlib import Path
from random import Random

from acme import client, messages
from cryptography.hazmat.primitives.serialization import load_pem_private_key
from josepy.jwk import JWKRSA

from flota.manager.certificates.certificate_info import Facts, read
from flota.manager.controllers.acme import records
from flota.manager.controllers.acme.loop import CertificateLoop
from flota.manager.operations import Operations
from flota.manager.store import LocalProposer, Store
from flota.v1.objects_pb2 import Cluster, Secret, Service
from tests.cluster.reverse_proxy.pebble import Pebble

HOUR, DAY = 3600, 86400
HOST = "shop.example.com"


class Leader:
    """A store with one service, and the loop."""

    def __init__(self) -> None:
        self.store, self.ahead = Store(), 0.0
        LocalProposer(self.store)
        self.loop = self.new_loop()

    @classmethod
    async def of(cls, *hosts: str, internal: tuple[str, ...] = ()) -> Leader:
        leader, service, cluster = cls(), Service(id="s"), Cluster(id="c")
        cluster.spec.internal_domains.extend(internal)
        for host in hosts:
            service.spec.routes.add(host=host)
        await leader.store.update(lambda tx: (tx.create(cluster), tx.create(service)))
        return leader

    def new_loop(self) -> CertificateLoop:
        return CertificateLoop(Operations(self.store, self, Random(1)), "m1")

    def now(self) -> float:
        return time.time() + self.ahead

    async def configure(self, server: Pebble | None = None, **fields: str) -> None:
        changed = Cluster()
        changed.CopyFrom(self.store.cluster)
        if server is not None:
            fields |= {"server": server.directory, "server_root": server.root}
        for name, value in fields.items():
            setattr(changed.spec.acme, name.removesuffix("_url"), value)
        await self.store.update(lambda tx: tx.update(changed))

    async def add(self, name: str, data: bytes, labels: dict[str, str]) -> None:
        secret = Secret(id=name)
        secret.spec.annotations.name, secret.spec.data = name, data
        secret.spec.annotations.labels.update(labels)
        await self.store.update(lambda tx: tx.create(secret))

    async def settle(self) -> float | None:
        """Run all steps that are due, and return the seconds until the next one."""
        for _ in range(40):
            if (wait := await self.loop._round()) != 0:
                return wait
        raise AssertionError("the loop does not come to rest")

    def data(self, name: str = f"acme.{HOST}") -> bytes:
        return self.store.secrets.by_name(name).spec.data

    def certificate(self) -> Facts:
        secret = self.store.secrets.by_name(f"acme.{HOST}")
        return records.Stored.of(secret, read(secret.spec.data)).facts

    @property
    def names(self) -> set[str]:
        return {secret.spec.annotations.name for secret in self.store.secrets}

    @property
    def problems(self) -> dict[str, str]:
        return dict(self.store.services.get("s").certificate_troubles)

    def account(self, server: Pebble, folder: Path) -> tuple[client.ClientV2, messages.RegistrationResource]:
        """Return an ACME client for the swarm's account, and the account as the server has stored it."""
        (folder / "root.pem").write_text(server.root)
        key = JWKRSA(key=load_pem_private_key(self.data("acme.account"), None))
        network = client.ClientNetwork(key, verify_ssl=str(folder / "root.pem"))
        acme = client.ClientV2(client.ClientV2.get_directory(server.directory, network), network)
        return acme, acme.query_registration(messages.RegistrationResource(body=messages.Registration()))
