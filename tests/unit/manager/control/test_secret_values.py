"""Generated secrets and secrets in environment variables: validation and required feature level."""

import copy
import re

import pytest

from flota.cli.failures import BadFlag
from flota.manager.controllers.git_sync.commits import keeps_plain_variables
from flota.rpc.errors import FailedPrecondition, InvalidArgument
from flota.stacks.versions import FROM_VARIABLE
from flota.v1.control_pb2 import CreateSecretRequest, CreateServiceRequest
from flota.v1.objects_pb2 import Cluster, Node, Secret
from tests.unit.cli.service_flags import created, updated


async def generate(cluster, name, **fields):
    request = CreateSecretRequest(spec={"annotations": {"name": name}, "generate_length": 20} | fields)
    return (await cluster.control.CreateSecret(request, None)).secret


async def create(cluster, *flags):
    await cluster.control.CreateService(CreateServiceRequest(spec=created("--name=web", *flags, "busybox")), None)


async def test_the_leader_generates_letters_and_digits_and_does_not_return_them(cluster):
    answers = [await generate(cluster, name) for name in "ab"]
    first, second = (cluster.store.secrets.get(one.id).spec.data for one in answers)
    assert re.fullmatch(b"[a-zA-Z0-9]{20}", first)
    assert (first == second, answers[0].spec.data) == (False, b"")


@pytest.mark.parametrize("fields", [{"generate_length": 7}, {"generate_length": 1025}, {"data": b"x"}])
async def test_a_generated_secret_has_length_limits_and_accepts_no_content(cluster, fields):
    with pytest.raises(InvalidArgument, match="length of generated secret 'a'"):
        await generate(cluster, "a", **fields)


async def test_a_variable_may_refer_only_to_a_secret_of_its_service(cluster):
    await generate(cluster, "db")
    with pytest.raises(InvalidArgument, match=r"variable A 'db': it is not among the service's secrets \(none\)"):
        await create(cluster, '--env=A={{if true}}{{print (secret "db")}}{{end}}')
    await create(cluster, "--secret=source=db,env=A")


async def test_generated_secrets_and_secret_variables_need_feature_level_5(cluster):
    await generate(cluster, "db")
    older = copy.deepcopy(cluster.store.cluster)
    older.feature_level = 4
    await cluster.store.update(lambda tx: tx.update(older))
    with pytest.raises(FailedPrecondition, match=r"a generated secret needs flota 0.3.0"):
        await generate(cluster, "a")
    with pytest.raises(FailedPrecondition, match=r"a secret in a variable needs flota 0.3.0"):
        await create(cluster, "--secret=source=db,env=A")


def test_encrypted_variables_become_secrets_permanently_once_all_nodes_are_upgraded():
    old, new = (Node(description={"engine": {"version": version}}) for version in ("0.2.0", "0.3.0"))
    hidden = Secret(spec={"annotations": {"labels": {FROM_VARIABLE: "A"}}})
    assert keeps_plain_variables(Cluster(feature_level=4), [new], [])
    assert keeps_plain_variables(Cluster(feature_level=5), [new, old], [Secret()])
    assert not keeps_plain_variables(Cluster(feature_level=5), [new], [])
    assert not keeps_plain_variables(Cluster(feature_level=5), [new, old], [hidden])


def test_the_secret_flag_adds_rotates_and_removes_its_variable():
    first = created("--env=db=plain", "--secret=source=db,env=PASSWORD", "busybox")
    assert first.task.container.env == ["db=plain", 'PASSWORD={{secret "db"}}']
    second = updated(first, "--secret-rm=db", "--secret-add=source=db2,env=PASSWORD")
    assert second.task.container.env == ["db=plain", 'PASSWORD={{secret "db2"}}']
    assert updated(first, "--secret-rm=db", "--secret-add=source=db2,target=db").task.container.env[1:] == [
        'PASSWORD={{secret "db"}}'
    ]
    assert updated(second, "--secret-rm=db2").task.container.env == ["db=plain"]


@pytest.mark.parametrize(
    ("flags", "why"),
    [
        (["--secret=source=db,env=A=B"], "the name of one variable"),
        (["--secret=source=db,env=A", "--env=A=1"], "by --env and by --secret"),
        (["--config=source=db,env=A"], "the key 'env' is not known"),
    ],
)
def test_ambiguous_secret_and_config_flags_are_refused(flags, why):
    with pytest.raises(BadFlag, match=why):
        created(*flags, "busybox")
