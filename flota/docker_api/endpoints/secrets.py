"""/secrets and /configs"""

from aiohttp import web

from flota.docker_api import stack_deploys
from flota.docker_api.http import Call, Route, answer, nothing
from flota.docker_api.translation import requests
from flota.specs.access.ownership import GENERATED, STACK
from flota.specs.docker_api import responses
from flota.specs.docker_api.filters import select
from flota.specs.docker_api.swarm_filters import FILES
from flota.specs.stacks.stack_records import RECORD, is_record
from flota.v1.control_pb2 import (
    CreateConfigRequest,
    CreateSecretRequest,
    GetConfigRequest,
    GetSecretRequest,
    ListConfigsRequest,
    ListFilters,
    ListSecretsRequest,
    RemoveConfigRequest,
    RemoveSecretRequest,
    UpdateConfigRequest,
    UpdateSecretRequest,
)
from flota.v1.objects_pb2 import Config, Secret
from flota.v1.types_pb2 import Version


async def secrets(call: Call) -> web.StreamResponse:
    """List matching secrets, without their data. A filter on the stack label excludes those that outlast it."""
    wanted = call.filters(FILES)
    existing = list((await call.backend.control.ListSecrets(ListSecretsRequest())).secrets)
    if any(label.startswith(STACK) for label in wanted.get("label")):
        # `docker stack rm` removes every secret that this filter matches, but keeps the stack's volumes. The data in
        # those volumes depends on the generated secrets, so these secrets must survive too.
        existing = [each for each in existing if GENERATED not in each.spec.annotations.labels]
    existing = await stack_deploys.without_external(call, wanted.get("label"), existing)
    return answer([responses.secret(secret) for secret in select(FILES, wanted, existing, Secret())])


async def secret(call: Call) -> web.StreamResponse:
    """One secret, without its data."""
    return answer(
        responses.secret((await call.backend.control.GetSecret(GetSecretRequest(secret_id=call.name()))).secret)
    )


async def create_secret(call: Call) -> web.StreamResponse:
    request = CreateSecretRequest(spec=requests.secret_spec(await call.body()))
    await stack_deploys.check_not_handed_back(call, request.spec.annotations)
    stack_deploys.note_sharing(call, request.spec.annotations)
    return answer({"ID": (await call.backend.control.CreateSecret(request)).secret.id}, 201)


async def update_secret(call: Call) -> web.StreamResponse:
    """Update a secret's labels. The other fields are immutable."""
    request = UpdateSecretRequest(
        secret_id=call.name(),
        version=Version(index=call.object_version()),
        spec=requests.secret_spec(await call.body()),
    )
    stored = await call.backend.control.GetSecret(GetSecretRequest(secret_id=call.name()))
    await stack_deploys.keep_sharing(call, request.spec.annotations, stored.secret)
    await call.backend.control.UpdateSecret(request)
    return nothing()


async def remove_secret(call: Call) -> web.StreamResponse:
    await call.backend.control.RemoveSecret(RemoveSecretRequest(secret_id=call.name()))
    return nothing(204)


async def configs(call: Call) -> web.StreamResponse:
    """List matching configs.

    Internal configs, such as stack revisions, are included only with a filter on the record label or the stack label.
    """
    wanted = call.filters(FILES)
    records = any(label.startswith((RECORD, STACK)) for label in wanted.get("label"))
    stored = (await call.backend.control.ListConfigs(ListConfigsRequest())).configs
    existing = [each for each in stored if not is_record(each)]
    existing = await stack_deploys.without_external(call, wanted.get("label"), existing)
    if records:
        # The managers return stack revisions only if the request filters on the record label.
        request = ListConfigsRequest(filters=ListFilters(labels={RECORD: ""}))
        existing += (await call.backend.control.ListConfigs(request)).configs
    found = select(FILES, wanted, existing, Config())
    return answer([responses.config(each) for each in found])


async def config(call: Call) -> web.StreamResponse:
    return answer(
        responses.config((await call.backend.control.GetConfig(GetConfigRequest(config_id=call.name()))).config)
    )


async def create_config(call: Call) -> web.StreamResponse:
    request = CreateConfigRequest(spec=requests.config_spec(await call.body()))
    await stack_deploys.check_not_handed_back(call, request.spec.annotations)
    stack_deploys.note_sharing(call, request.spec.annotations)
    return answer({"ID": (await call.backend.control.CreateConfig(request)).config.id}, 201)


async def update_config(call: Call) -> web.StreamResponse:
    """Update a config's labels. The other fields are immutable."""
    request = UpdateConfigRequest(
        config_id=call.name(),
        version=Version(index=call.object_version()),
        spec=requests.config_spec(await call.body()),
    )
    stored = await call.backend.control.GetConfig(GetConfigRequest(config_id=call.name()))
    await stack_deploys.keep_sharing(call, request.spec.annotations, stored.config)
    await call.backend.control.UpdateConfig(request)
    return nothing()


async def remove_config(call: Call) -> web.StreamResponse:
    await call.backend.control.RemoveConfig(RemoveConfigRequest(config_id=call.name()))
    return nothing(204)


ROUTES: list[Route] = [
    ("GET", "/secrets", secrets),
    ("POST", "/secrets/create", create_secret),
    ("GET", "/secrets/{id}", secret),
    ("DELETE", "/secrets/{id}", remove_secret),
    ("POST", "/secrets/{id}/update", update_secret),
    ("GET", "/configs", configs),
    ("POST", "/configs/create", create_config),
    ("GET", "/configs/{id}", config),
    ("DELETE", "/configs/{id}", remove_config),
    ("POST", "/configs/{id}/update", update_config),
]
