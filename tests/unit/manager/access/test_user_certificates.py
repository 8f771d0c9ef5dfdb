"""How long a user's certificate is accepted, and who may renew it."""

import datetime

import pytest

from flota.manager.access.user_certificates import MAX_KEYS
from flota.manager.ca import rotation
from flota.manager.ca.certificates import Signer, create_root
from flota.rpc.auth.callers import set_caller
from flota.rpc.errors import FailedPrecondition, InvalidArgument, NotFound, PermissionDenied, Unauthenticated
from flota.v1.specs_pb2 import CaConfig
from flota.v1.types_pb2 import NODE_ROLE_MANAGER
from flota.v1.users_pb2 import CertifyUserRequest, GetCallerRequest, RenewCertificateRequest
from tests.unit.manager.access.team import ADMIN, DAY, HOUR, new_csr


async def renew(team, caller, csr=b""):
    set_caller(caller)
    return (await team.users.RenewCertificate(RenewCertificateRequest(csr=csr or new_csr()), None)).certificate


async def status_of(team, certificate):
    set_caller(team.authenticate(certificate))
    return await team.users.GetCaller(GetCallerRequest(certificate=certificate), None)


@pytest.mark.parametrize(("options", "life"), [({}, 90 * DAY), ({"life": {"seconds": HOUR}}, HOUR)])
async def test_a_certificate_expires_even_on_an_open_connection(team, options, life):
    first = await team.create("ann", **options)
    added = await team.users.CertifyUser(CertifyUserRequest(name="ann", csr=new_csr(), **options), None)
    team.advance(life)
    assert team.authenticate(first) == team.authenticate(added.certificate)
    team.advance(1)
    for certificate in (first, added.certificate):
        with pytest.raises(Unauthenticated, match="certificate of user ann was good until"):
            team.authenticate(certificate)


@pytest.mark.parametrize("life", [HOUR - 1, 3650 * DAY + 1])
async def test_a_life_outside_the_limits_is_refused(team, life):
    with pytest.raises(InvalidArgument, match="invalid life"):
        await team.create("ann", life={"seconds": life})


async def test_a_certificate_is_due_after_a_third_of_its_life_and_its_renewal_is_the_same_user(team):
    certificate = await team.create("ann")
    ann = team.authenticate(certificate)
    team.advance(30 * DAY - 1)
    status = await status_of(team, certificate)
    assert (status.user.name, status.renew) == ("ann", False)
    team.advance(1)
    assert (await status_of(team, certificate)).renew
    renewed = await renew(team, ann)
    team.advance(89 * DAY)
    assert team.authenticate(renewed) == ann


async def test_a_user_cannot_extend_a_life_that_an_admin_has_set(team):
    certificate = await team.create("ci", life={"seconds": DAY})
    team.advance(23 * HOUR)
    assert not (await status_of(team, certificate)).renew
    with pytest.raises(FailedPrecondition, match="have a fixed end"):
        await renew(team, team.authenticate(certificate))


async def test_a_renewal_in_flight_does_not_get_the_certificate_of_a_new_user_of_that_name(team):
    former = team.authenticate(await team.create("ann"))
    await team.remove("ann")
    await team.create("ann", ADMIN)
    with pytest.raises(PermissionDenied, match="user ann was removed"):
        await renew(team, former)


async def test_only_a_user_gets_a_certificate(team):
    with pytest.raises(NotFound):
        await team.users.CertifyUser(CertifyUserRequest(name="ann", csr=new_csr()), None)
    with pytest.raises(FailedPrecondition, match="only a user's certificate"):
        await team.users.RenewCertificate(RenewCertificateRequest(csr=new_csr()), None)


async def test_a_certificate_is_due_as_soon_as_a_rotation_begins(team):
    certificate = await team.create("ann")
    async with team.changing_cluster() as cluster:
        rotation.begin(cluster.root_ca, CaConfig(), team.time)
    assert (await status_of(team, certificate)).renew
    assert not (await status_of(team, await renew(team, team.authenticate(certificate)))).renew


async def test_a_certificate_survives_one_rotation_of_the_root_but_not_two(team):
    certificate = await team.create("ann")
    await team.rotate_root()
    assert (await status_of(team, certificate)).former_root
    renewed = await renew(team, team.authenticate(certificate))
    await team.rotate_root()
    assert team.authenticate(renewed).user == "ann"
    with pytest.raises(Unauthenticated, match="not of this cluster"):
        team.authenticate(certificate)


async def test_the_key_of_the_former_root_admits_nobody_new(team):
    ann = team.authenticate(await team.create("ann", ADMIN))
    key_of_ben = new_csr()
    await renew(team, team.authenticate(await team.create("ben")), key_of_ben)
    former = Signer.of(team.store.cluster.root_ca)
    await team.rotate_root()

    def as_user(name, csr):
        return former.sign_user(csr, name, "c1", datetime.timedelta(days=1), team.time, ann.serial)[0]

    as_manager = former.sign(key_of_ben, "ben", NODE_ROLE_MANAGER, "c1")
    for certificate in (as_user("ann", new_csr()), as_user("ann", key_of_ben), as_user("eve", new_csr()), as_manager):
        with pytest.raises(Unauthenticated, match="a root that this cluster has replaced"):
            team.authenticate(certificate)


async def test_a_certificate_is_due_once_newer_keys_have_displaced_its_key(team):
    """Otherwise the next rotation would lock its holder out."""
    certificate = await team.create("ann")
    ann = team.authenticate(certificate)
    others = [new_csr() for _ in range(MAX_KEYS - 1)]
    for csr in [*others, others[0]]:
        await renew(team, ann, csr)
    assert not (await status_of(team, certificate)).renew
    await renew(team, ann)
    assert (await status_of(team, certificate)).renew


async def test_a_root_that_is_no_longer_trusted_is_refused_on_an_open_connection(team):
    certificate = await team.create("ann")
    team.authenticate(certificate)
    async with team.changing_cluster() as cluster:
        cluster.root_ca.certificate = create_root()[0]
    with pytest.raises(Unauthenticated, match="not of this cluster"):
        team.authenticate(certificate)


async def test_a_user_is_told_when_their_certificate_expires(team):
    certificate = await team.create("ann", life={"seconds": DAY})
    assert (await status_of(team, certificate)).expires_at.seconds == team.now() + DAY


async def test_a_recorded_key_counts_only_in_a_certificate_that_the_former_root_has_signed(team):
    csr = new_csr()
    ann = team.authenticate(await team.create("ann"))
    await renew(team, ann, csr)
    former_root = team.store.cluster.root_ca.certificate
    await team.rotate_root()
    other = Signer(*create_root(), chain_pem=former_root)
    certificate, *_ = other.sign_user(csr, "ann", "c1", datetime.timedelta(days=1), team.time, ann.serial)
    with pytest.raises(Unauthenticated, match="not of this cluster"):
        team.authenticate(certificate)


async def test_the_certificate_of_a_locked_out_user_is_refused(team):
    certificate = await team.create("ann")
    async with team.changing_cluster() as cluster:
        cluster.users["ann"].locked_out = True
    with pytest.raises(PermissionDenied, match="no group of user ann has a role"):
        team.authenticate(certificate)


async def test_a_user_records_the_latest_renewal_and_the_end_of_the_longest_certificate(team):
    await team.create("ann", life={"seconds": 3650 * DAY})
    end = team.now() + 3650 * DAY
    team.advance(DAY)
    await team.users.CertifyUser(CertifyUserRequest(name="ann", csr=new_csr()), None)
    ann = team.store.cluster.users["ann"]
    assert (ann.renewed_at.seconds, ann.expires_at.seconds) == (team.now(), end)


async def test_a_caller_needs_no_certificate_to_learn_who_they_are(team):
    certificate = await team.create("ann")
    assert not (await team.users.GetCaller(GetCallerRequest(), None)).HasField("user")
    set_caller(team.authenticate(certificate))
    assert (await team.users.GetCaller(GetCallerRequest(), None)).user.name == "ann"
