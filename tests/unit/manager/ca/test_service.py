"""What the certificates of the CA service allow, and for how long."""

import copy
import datetime

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import ExtendedKeyUsageOID

from flota.manager.access.trust import ClusterTrust
from flota.manager.ca.certificates import create_request
from flota.manager.ca.service import KEPT_REMOVALS, NodeCa, certificate_end, refusing, roots_of, wants_new_certificate
from flota.manager.store import LocalProposer
from flota.rpc.auth.authentication import CertificateAuthenticator
from flota.rpc.auth.callers import Caller, Trust, set_caller
from flota.rpc.auth.identity import MANAGER_OU, USER_OU, WORKER_OU
from flota.rpc.auth.tokens import JoinToken, joiner_certificate
from flota.rpc.auth.x509_facts import lifetime
from flota.rpc.errors import FailedPrecondition, InvalidArgument, Unauthenticated
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.ca_pb2 import IssueNodeCertificateRequest, IssueServerCertificateRequest, WithdrawNodeRequest
from flota.v1.objects_pb2 import Certificate, Cluster, Network, Node
from flota.v1.types_pb2 import NODE_AVAILABILITY_DRAIN, NODE_ROLE_MANAGER, NODE_ROLE_WORKER
from tests.unit.manager.control.cluster import ControlPlane

HOUR, DAY = 3600, 86400


class Authority(ControlPlane):
    def __init__(self):
        super().__init__()
        self.ca = NodeCa(self.store)
        self.authenticate = CertificateAuthenticator(ClusterTrust(self.store, b""))

    def joiner(self, token):
        """Return a client certificate from the `worker` or `manager` token."""
        return joiner_certificate(JoinToken.parse(getattr(self.store.cluster.root_ca.join_tokens, token)))[0]

    async def issue(self, caller, csr=b"", **fields):
        """Issue a node certificate, and return the stored node."""
        set_caller(caller)
        request = IssueNodeCertificateRequest(csr=csr or create_request()[0], **fields)
        answer = await self.ca.IssueNodeCertificate(request, None)
        node = self.store.nodes.get(answer.node_id)
        assert node.certificate == answer.certificate
        return node

    async def join(self, token="worker", **fields):
        return await self.issue(self.authenticate(self.joiner(token)), **fields)

    async def server_certificate(self, *names):
        request = IssueServerCertificateRequest(csr=create_request()[0], names=names)
        return (await self.ca.IssueServerCertificate(request, None)).certificate


@pytest.fixture
async def swarm():
    swarm = Authority()
    await swarm.begin()
    return swarm


@pytest.mark.parametrize(("token", "role"), [("worker", NODE_ROLE_WORKER), ("manager", NODE_ROLE_MANAGER)])
async def test_a_node_joins_with_its_tokens_role_and_its_chosen_availability(swarm, token, role):
    node = await swarm.join(token, availability=NODE_AVAILABILITY_DRAIN)
    assert node.role == node.spec.desired_role == swarm.authenticate(node.certificate.certificate_chain).role == role
    assert node.spec.availability == NODE_AVAILABILITY_DRAIN


async def test_a_rotated_token_is_refused_on_an_open_connection(swarm):
    of_worker, of_manager = map(swarm.joiner, ("worker", "manager"))
    assert swarm.authenticate(of_manager).kind == Kind.CALLER_JOINER
    cluster = copy.deepcopy(swarm.store.cluster)
    cluster.root_ca.join_tokens.manager = str(JoinToken.make(cluster.root_ca.certificate))
    await swarm.put(cluster)
    assert swarm.authenticate(of_worker).kind == Kind.CALLER_JOINER
    with pytest.raises(Unauthenticated):
        swarm.authenticate(of_manager)


async def test_a_renewal_keeps_the_stored_role_and_spec(swarm):
    node = await swarm.join(availability=NODE_AVAILABILITY_DRAIN)
    renewed = await swarm.issue(Caller(Kind.CALLER_MANAGER, node.id, NODE_ROLE_MANAGER))
    assert (renewed.id, renewed.spec, renewed.certificate.role) == (node.id, node.spec, NODE_ROLE_WORKER)
    assert renewed.certificate != node.certificate


async def test_a_request_with_a_wrong_signature_adds_no_node(swarm):
    signed = x509.load_pem_x509_csr(create_request()[0]).public_bytes(Encoding.DER)
    damaged = x509.load_der_x509_csr(signed[:-1] + bytes([signed[-1] ^ 1]))
    with pytest.raises(InvalidArgument, match="not a correctly signed"):
        await swarm.join(csr=damaged.public_bytes(Encoding.PEM))
    assert len(swarm.store.nodes) == 1


@pytest.mark.parametrize(("setting", "life"), [(DAY, DAY), (60, HOUR)])
async def test_certificates_have_the_swarms_life_but_at_least_an_hour(swarm, setting, life):
    cluster = copy.deepcopy(swarm.store.cluster)
    cluster.spec.ca.node_cert_expiry.seconds = setting
    await swarm.put(cluster)
    for chain in ((await swarm.join()).certificate.certificate_chain, await swarm.server_certificate("m1")):
        end = x509.load_pem_x509_certificate(chain).not_valid_after_utc
        assert end.timestamp() == pytest.approx(swarm.clock.now() + life, abs=120)


async def test_a_server_certificate_serves_its_names_and_authenticates_no_caller(swarm):
    chain = await swarm.server_certificate("m1.example.com", "192.0.2.1")
    certificate = x509.load_pem_x509_certificate(chain)
    extension = certificate.extensions.get_extension_for_class
    assert [str(name.value) for name in extension(x509.SubjectAlternativeName).value] == ["m1.example.com", "192.0.2.1"]
    assert list(extension(x509.ExtendedKeyUsage).value) == [ExtendedKeyUsageOID.SERVER_AUTH]
    slow_clock = datetime.datetime.now(datetime.UTC) - datetime.timedelta(minutes=59)
    assert certificate.not_valid_before_utc < slow_clock
    with pytest.raises(Unauthenticated):
        swarm.authenticate(chain)


@pytest.mark.parametrize("names", [[], ["*.example.com"], ["m1", MANAGER_OU], [WORKER_OU], [USER_OU]])
async def test_a_server_certificate_names_only_hosts(swarm, names):
    with pytest.raises(InvalidArgument, match="a host name or an IP address is needed"):
        await swarm.server_certificate(*names)


async def test_nothing_is_issued_before_the_swarm_exists():
    with pytest.raises(FailedPrecondition, match="no certificate authority"):
        await Authority().issue(Caller(Kind.CALLER_JOINER))
    with pytest.raises(FailedPrecondition, match="no certificate authority"):
        await Authority().server_certificate("m1")


async def test_a_removed_node_is_blocked_until_its_certificate_ends_although_the_life_was_shortened(swarm):
    node = await swarm.join()
    cluster = Cluster(spec={"ca": {"node_cert_expiry": {"seconds": HOUR}}})
    assert refusing(cluster, node, swarm.clock.now()).removed_nodes[node.id].seconds == certificate_end(node)


@pytest.mark.parametrize(("days_later", "is_blocked"), [(89, True), (91, False)])
def test_later_removals_displace_only_an_expired_block(days_later, is_blocked):
    cluster = Cluster()
    for number in range(KEPT_REMOVALS + 1):
        cluster = refusing(cluster, Node(id=f"n{number}"), now=1000 * DAY + number)
    cluster = refusing(cluster, Node(id="last"), now=(1000 + days_later) * DAY)
    assert ("n0" in cluster.removed_nodes) == is_blocked
    assert "n1" in cluster.removed_nodes


@pytest.mark.parametrize(
    ("role", "state", "renews"),
    [
        (NODE_ROLE_MANAGER, Certificate.STATE_ISSUED, False),
        (NODE_ROLE_WORKER, Certificate.STATE_ISSUED, True),
        (NODE_ROLE_MANAGER, Certificate.STATE_ROTATE, True),
    ],
)
def test_a_manager_renews_at_once_after_a_demotion_or_in_a_rotation(role, state, renews):
    assert wants_new_certificate(Node(role=role, certificate={"state": state}), NODE_ROLE_MANAGER) == renews


async def test_a_weak_key_gets_no_certificate(swarm):
    key = rsa.generate_private_key(65537, 1024)
    request = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([])).sign(key, SHA256())
    with pytest.raises(InvalidArgument, match="must be an elliptic curve key"):
        await swarm.join(csr=request.public_bytes(Encoding.PEM))


@pytest.mark.parametrize(("token", "role"), [("worker", NODE_ROLE_WORKER), ("manager", NODE_ROLE_MANAGER)])
async def test_a_certificate_states_its_role_to_a_node_that_has_no_store(swarm, token, role):
    chain = (await swarm.join(token)).certificate.certificate_chain
    without_store = CertificateAuthenticator(lambda: Trust(swarm.store.cluster.root_ca.certificate))
    assert without_store(chain).role == role


async def test_a_nodes_certificate_is_valid_before_its_lifetime_starts(swarm):
    certificate = x509.load_pem_x509_certificate((await swarm.join()).certificate.certificate_chain)
    assert certificate.not_valid_before_utc < lifetime(certificate)[0]


async def test_a_server_certificate_comes_with_the_root_that_verifies_it(swarm):
    request = IssueServerCertificateRequest(csr=create_request()[0], names=["m1"])
    assert (await swarm.ca.IssueServerCertificate(request, None)).root == swarm.store.cluster.root_ca.certificate


async def test_the_holder_of_a_token_cannot_grow_the_cache_of_certificates_without_limit(swarm):
    swarm.authenticate(swarm.joiner("worker"))
    cache = swarm.authenticate._cache
    cache.update(dict.fromkeys(range(10_000)))
    swarm.authenticate(swarm.joiner("worker"))
    assert len(cache) == 1


async def test_a_certificate_has_the_life_of_a_change_that_is_committed_just_before_it(swarm):
    cluster = copy.deepcopy(swarm.store.cluster)
    cluster.spec.ca.node_cert_expiry.seconds = DAY

    class Overtaken(LocalProposer):
        async def propose(self, data):
            in_order = LocalProposer(swarm.store)
            await swarm.put(cluster)
            return await in_order.propose(data)

    Overtaken(swarm.store)
    assert certificate_end(await swarm.join()) == pytest.approx(swarm.clock.now() + DAY, abs=HOUR)


async def test_a_second_withdrawal_changes_nothing(swarm):
    set_caller(swarm.authenticate((await swarm.join()).certificate.certificate_chain))
    await swarm.ca.WithdrawNode(WithdrawNodeRequest(), None)
    index = swarm.store.index
    await swarm.ca.WithdrawNode(WithdrawNodeRequest(), None)
    assert swarm.store.index == index


async def test_a_joining_node_is_warned_of_a_network_that_overlaps_its_own(swarm):
    network = Network(id="back", spec={"annotations": {"name": "back"}}, ipam=[{"subnet": "10.9.0.0/24"}])
    await swarm.store.update(lambda tx: tx.create(network))
    set_caller(swarm.authenticate(swarm.joiner("worker")))
    request = IssueNodeCertificateRequest(csr=create_request()[0], address_ranges=["10.9.0.0/16"])
    [warning] = (await swarm.ca.IssueNodeCertificate(request, None)).warnings
    assert "10.9.0.0/24" in warning


def test_users_are_given_both_roots_during_a_rotation():
    assert roots_of(Cluster(root_ca={"certificate": b"old ", "rotation": {"certificate": b"new"}})) == b"old new"
