"""The forms for backup targets and plans. tests/cluster/dashboard/test_first_day.py has real servers."""

import pytest
from google.protobuf.empty_pb2 import Empty

from flota.client import lookup
from flota.dashboard.volumes.backup_plans import holders_of
from flota.dashboard.volumes.backup_targets import s3_credentials
from flota.integrations.restic.access import s3_environment
from flota.specs.volumes.backup_syntax import plan_tree
from flota.v1.control_pb2 import ListSecretsRequest
from flota.v1.specs_pb2 import ServiceSpec
from tests.unit.dashboard.conftest import Site
from tests.unit.dashboard.logins import log_in
from tests.unit.dashboard.routed import routed

__all__ = ["routed"]

BACKUPS, PLANS = "/resources/backups", "/resources/volumes/shop_data/plans"
NAS = {"name": "nas", "secret_password": "hunter2", "secret_repeated": "hunter2", "has_copy": "1"}
SHOP = """
services: {db: {image: "db:1", volumes: ["data:/data", "logs:/logs"]}}
volumes: {data: {}, logs: {}}
"""


async def stored(site: Site) -> list[str]:
    """Return the names of the targets and of all secrets."""
    session = site.cluster.session
    targets = (await session.backups.ListBackupTargets(Empty())).targets
    secrets = (await session.control.ListSecrets(ListSecretsRequest())).secrets
    return [*(one.name for one in targets), *(one.spec.annotations.name for one in secrets)]


@pytest.mark.parametrize(
    ("typed", "error"),
    [
        ({"has_copy": ""}, "outside the swarm"),
        ({"secret_repeated": "hunter22"}, "passwords differ"),
        ({"secret_password": " ", "secret_repeated": " "}, "a password is needed"),
        ({"name": "n a s"}, "name of a backup target"),
        ({"url": "sftp://ann:hunter2@127.0.0.1/backups"}, "invalid URL"),
        ({"secret_key_id": "hunter2"}, "S3 needs both"),
        ({"secret_key_id": "hunter2", "secret_key": "hunter2"}, "a directory takes neither"),
        ({"secret_private_key": "hunter2", "secret_key": "hunter2"}, "give either"),
    ],
)
async def test_a_refused_target_leaves_no_secret_in_the_swarm_or_on_the_page(
    site: Site, tmp_path, typed, error
) -> None:
    page = await site.post("/backup-targets", **{**NAS, "url": str(tmp_path), "back": BACKUPS} | typed)
    assert error in page.partition('id="notes"')[2]
    assert "hunter2" not in page
    assert await stored(site) == []


@pytest.mark.parametrize("key", ["a+b/c=", "a #b", '"a"', "'a'", 'a" #b', "a' #b"])
def test_restic_gets_the_keys_of_s3_as_they_were_typed(key: str) -> None:
    environment = s3_environment(s3_credentials("id", key).encode())
    assert environment == {"AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": key}


async def test_an_unusable_target_stays_with_a_warning_and_can_be_replaced(site: Site, tmp_path) -> None:
    for _ in range(2):
        page = await site.press(BACKUPS, "Add the target", **NAS, url=str(tmp_path / "missing"))
        assert "The target is added, but backup target nas cannot be used" in page
        assert "cannot be used" in await site.press(BACKUPS, "Check")
        assert "nas is removed" in await site.press(BACKUPS, "Remove")
    assert [name.rpartition("-")[0] for name in await stored(site)] == ["backup-password"] * 2


async def test_a_volume_gets_a_plan_that_a_deploy_keeps_until_it_is_taken_away(site: Site, tmp_path) -> None:
    async def plans() -> list[dict]:
        return list(map(plan_tree, (await lookup.service(site.cluster.session, "shop_db")).spec.backups))

    await site.deploy(SHOP)
    assert "There is no backup target" in await site.get(PLANS)
    await site.post("/backup-targets", **NAS, url=str(tmp_path / "missing"))
    await site.shows(PLANS, "New plan")
    form = {"service": "shop_db", "to": "nas", "schedule": "@daily", "keep_daily": "7", "keep_last": "", "back": PLANS}
    for typed, error in (({"schedule": "often"}, "often"), ({"keep_last": "x"}, "keep_last must be a number")):
        assert error in (await site.post(PLANS, **form | typed)).partition('id="notes"')[2]
    assert await plans() == []
    assert "shop_data has a plan" in await site.post(PLANS, **form)
    assert "backed up there already" in await site.post(PLANS, **form)
    await site.deploy(SHOP.replace("services: {", "services: {web: {image: web}, "))
    assert await plans() == [{"path": "/data", "to": "nas", "schedule": "@daily", "keep_daily": 7}]
    assert "keep daily</span> 7" in await site.get(PLANS)
    assert "keep daily" not in await site.get(PLANS.replace("data", "logs"))
    question = await site.press(PLANS, "Remove")
    assert "the backups of volume shop_data to nas end" in question
    assert await plans()
    await site.confirm(question)
    assert await plans() == []


@pytest.mark.parametrize(
    ("rights", "may_plan"), [(["viewer"], False), (["operator", "blog"], False), (["operator", "shop"], True)]
)
async def test_only_admins_get_the_form_of_targets_and_only_owners_that_of_plans(
    routed: Site, rights, may_plan
) -> None:
    await log_in(routed, "abe", "admin")
    await routed.deploy(SHOP)
    await log_in(routed, "ann", *rights)
    assert "/backup-targets" not in await routed.get(BACKUPS)
    await routed.get(PLANS, 200 if may_plan else 403)
    async with routed.client.post(routed.url("/backup-targets"), data={"csrf": routed.csrf, **NAS}) as answer:
        assert answer.status == 403


def test_a_template_holds_the_plans_of_the_volumes_that_it_names() -> None:
    mount = {"type": "TYPE_VOLUME", "source": "db-{{.Task.Slot}}", "target": "/data"}
    spec = ServiceSpec(task={"container": {"mounts": [mount]}}, backups=[{"to": "nas"}])
    assert [holder.plans for holder in holders_of("db-2", [spec])] == [list(spec.backups)]
    assert holders_of("web-2", [spec]) == []
