"""The call behind `service history` and `service diff`."""

from typing import Any

from flota.manager.control.base import ControlBase
from flota.manager.operations.lookup import find
from flota.manager.operations.services.revisions import append
from flota.v1.control_pb2 import GetServiceHistoryRequest, GetServiceHistoryResponse
from flota.v1.objects_pb2 import ServiceHistory


class Histories(ControlBase):
    """The service history RPC."""

    async def GetServiceHistory(self, request: GetServiceHistoryRequest, context: Any) -> GetServiceHistoryResponse:
        """The kept revisions of a service, oldest first. Raises NotFound."""
        store = await self._fresh()
        service = find(store.services, "service", request.service_id)
        history = store.histories.get(service.id)
        if history is None:
            history = ServiceHistory(id=service.id)
            append(history, service, "created", service.meta.created_at.ToNanoseconds() / 1e9)
        return GetServiceHistoryResponse(history=history)
