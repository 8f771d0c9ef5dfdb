"""The leader's copy of a package from one node to another."""

import pytest

from flota.manager.nodecalls.upgrades import UpgradeCalls
from flota.rpc.errors import FailedPrecondition
from flota.v1.upgrades_pb2 import CopyPackageRequest, Package, PackagePart


class Nodes:
    """Fake nodes. Each serves a package with the digest "theirs". Uploaded parts are recorded."""

    def __init__(self) -> None:
        self.received: list[PackagePart] = []

    async def call(self, node_id, method, requests):
        if method.endswith("GetPackage"):
            for part in (PackagePart(package=Package(version="2", sha256="theirs")), PackagePart(data=b"content")):
                yield part.SerializeToString()
        else:
            self.received += [PackagePart.FromString(part) async for part in requests]
            yield self.received[0].package.SerializeToString()


async def test_a_package_with_an_unexpected_digest_is_not_copied() -> None:
    calls = UpgradeCalls(None, nodes := Nodes())
    request = CopyPackageRequest(node_id="m1", source_id="w1", version="2", sha256="the user's")
    with pytest.raises(FailedPrecondition, match="w1 has another package"):
        await calls.CopyPackage(request, None)
    assert nodes.received == []
    request.sha256 = "theirs"
    assert (await calls.CopyPackage(request, None)).sha256 == "theirs"
    assert nodes.received[1].data == b"content"
