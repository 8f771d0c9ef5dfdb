"""Generated secrets and secrets in environment variables, and their validation."""

import re

import pytest

from flota.manager.operations.rules import check_not_misread
from flota.rpc.errors import InvalidArgument
from flota.terminal.failures import BadFlag
from flota.v1.control_pb2 import CreateSecretRequest, CreateServiceRequest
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


async def test_a_new_command_may_not_refer_to_a_secret_of_its_service(cluster):
    await generate(cluster, "db")
    with pytest.raises(InvalidArgument, match=r"secret db: .* only variables are filled in"):
        await create(cluster, "--secret=db", '--entrypoint=redis --pass {{secret "db"}}')
    await create(cluster, "--secret=db", '--entrypoint=render {{secret "vault/db"}}')


def test_a_misread_value_that_a_service_has_already_is_accepted():
    flags = "--mode=replicated-job", "--schedule=0 3 * * ? *", "--secret=db", '--entrypoint=x {{secret "db"}}'
    stored = created(*flags, "busybox")
    check_not_misread(updated(stored, "--env-add=A=1"), stored)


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
