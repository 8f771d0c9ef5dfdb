"""What a stack's page links to: the stack's addresses, volumes and secrets."""

from collections.abc import Mapping
from typing import Any

from aiohttp import web

from flota.client.text.formatting import natural
from flota.dashboard.rendering.pages import CLUSTER
from flota.dashboard.rendering.uses import Uses
from flota.dashboard.services.addresses import ADDRESSES, ports_of
from flota.dashboard.state.cluster import Tables
from flota.dashboard.volumes.volumes import rows_with_users
from flota.specs.access.ownership import GENERATED, STACK
from flota.specs.stacks.stack_records import is_record
from flota.specs.versions import mounted_by, without_replaced
from flota.v1.objects_pb2 import Secret, Service


async def details(request: web.Request, name: str, uses: Uses) -> Mapping[str, Any]:
    """Return the objects that belong to the stack or that its services use. `uses` are those of volumes."""
    cluster, addresses = request.app[CLUSTER], request.app[ADDRESSES]
    await addresses.refresh()
    services = [service for service in cluster.tables.services.values() if _is_of(service, name)]
    services.sort(key=lambda service: natural(service.spec.annotations.name))
    names = {service.spec.annotations.name for service in services}
    volumes = [row for row in await rows_with_users(cluster, uses) if row.stack == name or names & set(row.users or ())]
    own_secrets = without_replaced(secret for secret in cluster.tables.secrets.values() if _is_of(secret, name))
    secrets = mounted_by((service.spec for service in services), "secret")
    secrets |= {secret.spec.annotations.name for secret in own_secrets}
    return {
        "addresses": [address for service in services for address in addresses.of(service)],
        "ports": [
            (service.spec.annotations.name, ports)
            for service in services
            if (ports := ports_of(service, cluster.tables))
        ],
        "volumes": volumes,
        "secrets": sorted(secrets, key=natural),
    }


def stacks_with_objects(tables: Tables) -> set[str]:
    """Return the stacks that have a network, secret or config to remove. Generated secrets outlive their stacks."""
    labels = [
        *(network.spec.annotations.labels for network in tables.networks.values()),
        *(secret.spec.annotations.labels for secret in tables.secrets.values()),
        *(config.spec.annotations.labels for config in tables.configs.values() if not is_record(config)),
    ]
    return {each[STACK] for each in labels if each.get(STACK) and GENERATED not in each}


def _is_of(obj: Service | Secret, stack: str) -> bool:
    return obj.spec.annotations.labels.get(STACK) == stack
