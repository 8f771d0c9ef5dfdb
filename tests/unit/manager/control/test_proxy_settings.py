"""Reverse proxy settings that managers of earlier releases would ignore."""

import pytest
from google.protobuf import text_format

from flota.rpc.errors import FailedPrecondition
from flota.v1.control_pb2 import UpdateClusterRequest
from tests.unit.manager.control.users import copy


@pytest.mark.parametrize("text", ["trusted_proxies: '::1'", "acme { eab_secret: 'a' }", "acme { profile: 'a' }"])
async def test_new_proxy_settings_are_refused_below_feature_level_4(cluster, text):
    older = copy(cluster.store.cluster)
    older.feature_level = 3
    await cluster.put(older)
    request = UpdateClusterRequest(version=cluster.store.cluster.meta.version, spec=text_format.Merge(text, older.spec))
    with pytest.raises(FailedPrecondition, match=r"needs flota 0.2.0 on all managers"):
        await cluster.control.UpdateCluster(request, None)
