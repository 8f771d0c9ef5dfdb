"""The calls about secrets and configs."""

from typing import Any

from flota.manager.access.redaction import shown
from flota.manager.control.base import ControlBase, spec_of
from flota.manager.controllers.stacks import history
from flota.manager.operations.lookup import candidates, find, matching
from flota.manager.operations.secrets.secrets_and_configs import (
    CONFIG,
    SECRET,
    Kind,
    create_file,
    relabel_file,
    remove_file,
)
from flota.manager.store.versions import current_version
from flota.rpc.errors import NotFound
from flota.v1 import control_pb2 as api
from flota.v1.objects_pb2 import Config, Secret


class Secrets(ControlBase):
    """The calls about secrets and configs."""

    async def GetSecret(self, request: api.GetSecretRequest, context: Any) -> api.GetSecretResponse:
        """One secret by id or name."""
        found = await self._get(SECRET, request.secret_id, request.current)
        return api.GetSecretResponse(secret=found)

    async def GetConfig(self, request: api.GetConfigRequest, context: Any) -> api.GetConfigResponse:
        """One config by id or name."""
        return api.GetConfigResponse(config=await self._get(CONFIG, request.config_id, request.current))

    async def ListSecrets(self, request: api.ListSecretsRequest, context: Any) -> api.ListSecretsResponse:
        """All secrets that fulfil the filters."""
        # Filter after redaction, because a filter on a hidden label would reveal its value.
        redacted = map(shown, candidates((await self._fresh()).secrets, request.filters))
        return api.ListSecretsResponse(secrets=matching(redacted, request.filters))

    async def ListConfigs(self, request: api.ListConfigsRequest, context: Any) -> api.ListConfigsResponse:
        """All configs that fulfil the filters."""
        store = await self._fresh()
        configs = [
            *candidates(store.configs, request.filters),
            *history.listed_as_configs(store, request.filters.labels),
        ]
        return api.ListConfigsResponse(configs=matching(configs, request.filters))

    async def CreateSecret(self, request: api.CreateSecretRequest, context: Any) -> api.CreateSecretResponse:
        """A new secret. Raises InvalidArgument, AlreadyExists."""
        return api.CreateSecretResponse(secret=await self._create(SECRET, request))

    async def CreateConfig(self, request: api.CreateConfigRequest, context: Any) -> api.CreateConfigResponse:
        """A new config. Raises InvalidArgument, AlreadyExists."""
        return api.CreateConfigResponse(config=await self._create(CONFIG, request))

    async def UpdateSecret(self, request: api.UpdateSecretRequest, context: Any) -> api.UpdateSecretResponse:
        """Update a secret's labels. Raises OutOfSequence, NotFound, InvalidArgument (any other change)."""
        updated = await self._relabel(SECRET, request.secret_id, request)
        return api.UpdateSecretResponse(secret=updated)

    async def UpdateConfig(self, request: api.UpdateConfigRequest, context: Any) -> api.UpdateConfigResponse:
        """Update a config's labels. Raises OutOfSequence, NotFound, InvalidArgument (any other change)."""
        stored = (await self._fresh()).configs.get(request.config_id)
        if stored is not None and request.spec.data == shown(stored).spec.data:
            # The client writes back what it was shown.
            request.spec.ClearField("data")
        return api.UpdateConfigResponse(config=await self._relabel(CONFIG, request.config_id, request))

    async def RemoveSecret(self, request: api.RemoveSecretRequest, context: Any) -> api.RemoveSecretResponse:
        """Remove an unused secret. Raises NotFound, or FailedPrecondition that names its users."""
        await self._remove(SECRET, request.secret_id, request.force)
        return api.RemoveSecretResponse()

    async def RemoveConfig(self, request: api.RemoveConfigRequest, context: Any) -> api.RemoveConfigResponse:
        """Remove an unused config. Raises NotFound, or FailedPrecondition that names its users."""
        if self._store.stack_revisions.get(request.config_id) is not None:
            await self._operate(lambda tx, op: history.remove_as_config(tx, op, request.config_id))
        else:
            await self._remove(CONFIG, request.config_id, request.force)
        return api.RemoveConfigResponse()

    async def _get[M: (Secret, Config)](self, kind: Kind[M], reference: str, current: bool) -> M:
        store = await self._fresh()
        table = kind.table(store)
        if current and table.get(reference) is None and (version := current_version(store, kind.word, reference)):
            reference = version.id
        return find(table, kind.word, reference)

    async def _create[M: (Secret, Config)](self, kind: Kind[M], request: Any) -> M:
        spec, id = spec_of(kind.word, request), self._id_for(request)
        made = await self._operate(lambda tx, op: create_file(tx, op, kind, spec, id))
        return kind.table(self._store).get(id) or made

    async def _relabel[M: (Secret, Config)](self, kind: Kind[M], reference: str, request: Any) -> M:
        spec = spec_of(kind.word, request)
        changed = await self._operate(lambda tx, op: relabel_file(tx, op, kind, reference, spec, request.version))
        updated = kind.table(self._store).get(changed.id)
        if updated is None:
            raise NotFound.of(kind.word, reference)
        return updated

    async def _remove[M: (Secret, Config)](self, kind: Kind[M], reference: str, force: bool) -> None:
        await self._operate(lambda tx, op: remove_file(tx, op, kind, reference, force))
