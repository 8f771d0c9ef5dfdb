"""A registry with signed images, and the policy that requires signatures."""

from flota.rpc.errors import Unavailable
from flota.v1.control_pb2 import GetClusterRequest, UpdateClusterRequest
from flota.v1.local_pb2 import GetSignaturesResponse
from flota.v1.specs_pb2 import RequiredSignature
from tests.unit.manager.control.cluster import ControlPlane

ONE, TWO = (f"sha256:{digit * 64}" for digit in "12")


class Registry:
    """A fake registry with tags and signatures."""

    def __init__(self) -> None:
        self.tags = {"example.com/app": ONE}
        self.signed: dict[str, list[tuple[bytes, str]]] = {}
        self.asked: list[tuple[str, str]] = []

    async def signatures(self, reference: str, auth: str) -> GetSignaturesResponse:
        self.asked.append((reference, auth))
        name, _, digest = reference.partition("@")
        if name == "example.com/gone":
            raise Unavailable("the registry does not answer")
        found = GetSignaturesResponse(digest=digest or self.tags[name])
        for payload, signature in self.signed.get(found.digest, []):
            found.signatures.add(payload=payload, signature=signature)
        return found


async def require(cluster: ControlPlane, **keys: bytes) -> None:
    """Require signatures by these keys. A keyword names a registry: `example_com_a` means `example.com/a`."""
    shown = (await cluster.control.GetCluster(GetClusterRequest(), None)).cluster
    del shown.spec.required_signatures[:]
    for name, key in keys.items():
        registry = name.replace("_com", ".com").replace("_", "/")
        shown.spec.required_signatures.append(RequiredSignature(registry=registry, public_key=key))
    await cluster.control.UpdateCluster(UpdateClusterRequest(version=shown.meta.version, spec=shown.spec), None)
