"""Network RPCs: create, get, list, remove. The allocator assigns subnets and VXLAN identifiers afterwards."""

from typing import Any

from flota.manager.control.base import ControlBase, spec_of
from flota.manager.operations.lookup import candidates, find, matching
from flota.manager.operations.networks.address_capacity import use_of
from flota.manager.operations.networks.networks import create_network, remove_network
from flota.v1.control_pb2 import (
    CreateNetworkRequest,
    CreateNetworkResponse,
    GetNetworkRequest,
    GetNetworkResponse,
    ListNetworksRequest,
    ListNetworksResponse,
    RemoveNetworkRequest,
    RemoveNetworkResponse,
)


class Networks(ControlBase):
    """The calls about networks."""

    async def GetNetwork(self, request: GetNetworkRequest, context: Any) -> GetNetworkResponse:
        """One network by id or name."""
        store = await self._fresh()
        return GetNetworkResponse(network=find(store.networks, "network", request.network_id))

    async def ListNetworks(self, request: ListNetworksRequest, context: Any) -> ListNetworksResponse:
        """All networks that fulfil the filters."""
        store = await self._fresh()
        networks = matching(candidates(store.networks, request.filters), request.filters)
        use = [use_of(store, network) for network in networks] if request.with_use else ()
        return ListNetworksResponse(networks=networks, use=use)

    async def CreateNetwork(self, request: CreateNetworkRequest, context: Any) -> CreateNetworkResponse:
        """A new network. Raises InvalidArgument, AlreadyExists, Unsupported."""
        spec, id = spec_of("network", request), self._id_for(request)
        made = await self._operate(lambda tx, op: create_network(tx, op, spec, id))
        return CreateNetworkResponse(network=self._store.networks.get(id) or made)

    async def RemoveNetwork(self, request: RemoveNetworkRequest, context: Any) -> RemoveNetworkResponse:
        """Remove an unused network. Raises NotFound, or FailedPrecondition that names its users."""
        await self._operate(lambda tx, op: remove_network(tx, op, request.network_id))
        return RemoveNetworkResponse()
