"""The files of earlier releases deploy as new stacks: the real command and control API, in this process."""

import copy

import pytest

from flota.rpc.auth.callers import Caller
from flota.specs.access.ownership import SHARED, STACK
from flota.specs.networks.network_options import CEDED_CLAIM
from flota.v1.auth_pb2 import CALLER_USER
from flota.v1.users_pb2 import User, UserRole
from tests.released import probe
from tests.unit.cli.conftest import daemon, flota, working  # noqa: F401 - fixtures

# ruff: noqa: F811 - the tests' parameters name those fixtures

pytestmark = pytest.mark.needs("git")

DEPLOY = ("stack", "deploy", "--resolve-image=never", "-c", "compose.yml")
BANK = ("--name=bank_api", f"--label={STACK}=bank", "--network=shared")
CREATE_BANK = ("service", "create", "--detach", "--no-resolve-image", *BANK, "busybox")
# Every release has refused these to a stack's operator.
NEED_AN_ADMIN = {"database": "a bind mount", "relative-path": "a bind mount"}


@pytest.fixture
def deploy(working, flota):
    """Deploys a case as a stack, in a swarm whose stack bank has a service api on the network `shared`."""

    def run(case, name):
        with probe.project_of(case):
            # The daemon builds no images. A dry run makes the checks of a deploy.
            flags = ("--ship-files", "--dry-run") if case.startswith("shipped-") else ("--detach",)
            return flota(*DEPLOY, *flags, name)

    assert flota("network", "create", f"--label={SHARED}=*", "shared").status == 0
    assert flota(*CREATE_BANK).status == 0
    return run


def aliases(swarm, service):
    return list(swarm.cluster.service(service).spec.task.networks[0].aliases)


@pytest.mark.parametrize("is_admin", [True, False], ids=["admin", "operator"])
def test_no_file_of_an_earlier_release_is_refused(working, deploy, monkeypatch, is_admin):
    if not is_admin:
        role, cluster = UserRole.USER_ROLE_OPERATOR, copy.deepcopy(working.cluster.store.cluster)
        cluster.users["ben"].CopyFrom(User(name="ben", serial="1", role=role, stacks=list(probe.STACKS)))
        working.run(working.cluster.put(cluster))
        ben = Caller(CALLER_USER, user="ben", serial="1", user_role=role, stacks=frozenset(probe.STACKS))
        monkeypatch.setattr("flota.rpc.interceptor.LOCAL", ben)
        # A user's session is remote.
        monkeypatch.setattr("flota.client.session.Session.elsewhere", True)
    results = {case: deploy(case, case) for case in probe.STACKS}
    for case, reason in {} if is_admin else NEED_AN_ADMIN.items():
        assert reason in results.pop(case).err
    assert "+ service shipped-build-output_app" in results.pop("shipped-build-output").out
    assert {case: result.err for case, result in results.items() if result.status} == {}

    mapped, client, db = (working.cluster.service(f"host-mode_{key}").spec for key in ("mapped", "client", "db"))
    assert [port.published_port for port in mapped.endpoint.ports] == [8099]
    assert client.task.networks[0].target == db.task.networks[0].target
    assert aliases(working, "names_web") == (["shop.example.com", "web"] if is_admin else ["web"])


def test_container_name_takes_no_name_of_another_stack(working, deploy, flota):
    assert "container_name: bank_api is left out" in deploy("names", "first").err
    assert "container_name: shop.example.com is left out" in deploy("names", "second").err
    assert flota("service", "rm", "bank_api").status == 0
    assert deploy("names", "first").status == 0
    assert aliases(working, "first_api") == ["api"]
    assert aliases(working, "first_web") == ["shop.example.com", "web"]
    assert aliases(working, "second_web") == ["web"]


def test_container_name_is_ceded_to_a_service_that_comes_later(working, deploy, flota):
    assert flota("service", "rm", "bank_api").status == 0
    assert "left out" not in deploy("names", "first").err
    before = working.cluster.service("first_api")
    assert flota(*CREATE_BANK).status == flota("service", "rm", "bank_api").status == 0
    after = working.cluster.service("first_api")
    assert after.spec == before.spec
    assert after.name_claims[f"{after.spec.task.networks[0].target}/bank_api"] == CEDED_CLAIM
    for _ in range(2):
        assert "container_name: bank_api is left out" in deploy("names", "first").err
