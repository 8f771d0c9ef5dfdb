"""What a deploy from the editor keeps or takes from the running stack: passwords, logins and sharing."""

import copy

import pytest

from flota.dashboard.services.image_updates import take_newest
from flota.manager.access.redaction import shown
from flota.rpc.auth.callers import Caller, set_caller
from flota.specs.access.dashboard import ROLES
from flota.specs.access.ownership import SHARED, STACK
from flota.specs.routing.reverse_proxy import MIDDLEWARES, PURPOSE
from flota.stacks.last_deploys import LastDeploys
from flota.stacks.records import pack
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.control_pb2 import CreateServiceRequest, UpdateServiceRequest
from flota.v1.objects_pb2 import Config
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.stack_pb2 import GetStackRequest, StackRevision, StoredRevision
from flota.v1.users_pb2 import InviteUserRequest
from tests.unit.cli.stacks import QUICK
from tests.unit.dashboard.conftest import Site
from tests.unit.dashboard.registry import digest, registry

__all__ = ["registry"]
pytestmark = pytest.mark.slow

WEB = f"""{QUICK}services:
  web: {{<<: *quick, image: "shop/web:1"}}
"""


async def change(site: Site, name: str, **parts) -> None:
    service = site.daemon.cluster.service(name)
    spec = copy.deepcopy(service.spec)
    spec.MergeFrom(ServiceSpec(**parts))
    await site.daemon.control.UpdateService(
        UpdateServiceRequest(service_id=name, version=service.meta.version, spec=spec), None
    )


async def test_the_file_that_an_operator_sees_has_no_password_and_deploys_without_a_change(site: Site) -> None:
    share = "volumes: {share: {driver_opts: {type: cifs, device: //nas/a, o: 'user=a,password=hunter2'}}}\n"
    await site.deploy(WEB.replace('1"}', '1", volumes: ["share:/a"]}') + share)
    before = site.daemon.cluster.service("shop_web").spec
    set_caller(Caller(Kind.CALLER_USER, user="ben", user_role=ROLES["operator"]))
    request = GetStackRequest(name="shop", with_revisions=True, with_source=True)
    text = shown(await site.daemon.control.GetStack(request, None)).revisions[0].compose.text
    assert 'o: "user=a,password=(hidden)"' in text
    assert "No changes" in await site.deploy(text)
    assert site.daemon.cluster.service("shop_web").spec == before


async def test_a_service_that_is_added_gets_the_stacks_login_for_its_registry(site: Site) -> None:
    await site.deploy(WEB)
    await change(site, "shop_web", task={"container": {"registry_auth": "a-login"}})
    await site.deploy(f'{WEB}  db: {{<<: *quick, image: "shop/db:1"}}\n  other: {{<<: *quick, image: "r.test/a:1"}}\n')
    logins = [site.daemon.cluster.service(name).spec.task.container.registry_auth for name in ("shop_db", "shop_other")]
    assert logins == ["a-login", ""]


async def test_the_editor_warns_of_another_tag_but_not_of_a_newer_digest(site: Site) -> None:
    await site.deploy(WEB)
    site.daemon.agent.registry["shop/web:1"] = digest(5)
    assert (await take_newest(site.cluster.session, "shop_web"))[0]
    assert "A deploy undoes that" not in await site.get("/stacks/shop/edit")
    await change(site, "shop_web", task={"container": {"image": f"shop/web:2@{digest(2)}"}})
    assert "A deploy undoes that" in await site.get("/stacks/shop/edit")


async def add_blog(site: Site, middleware: str) -> None:
    blog = ServiceSpec(annotations={"name": "blog_web", "labels": {STACK: "blog"}}, replicated={"replicas": 0})
    blog.task.container.image = "shop/web:1"
    blog.routes.add(host="blog.test", router={"name": "blog", "middlewares": [middleware]})
    await site.daemon.control.CreateService(CreateServiceRequest(spec=blog), None)
    # A middleware needs sharing only if its stack has an operator of its own.
    await site.cluster.session.users.InviteUser(InviteUserRequest(name="ben", role=ROLES["operator"], stacks=["shop"]))


def sharing_file(stacks: str) -> str:
    shared = f", {SHARED}: '{stacks}'" if stacks else ""
    return f"""services:
  web:
    image: shop/web:1
    deploy:
      replicas: 0
      labels: {{traefik.enable: "true", traefik.http.middlewares.zip.compress: "true"{shared}}}
"""


@pytest.mark.parametrize(
    ("first", "by_hand", "second", "wanted"),
    [
        ("", "blog", "", "blog"),
        ("wiki", "wiki, blog", "wiki", "wiki, blog"),
        ("wiki", "wiki,blog", "", "blog"),
        ("wiki", "*", "wiki", "*"),
        ("blog", "blog", "", None),
        ("blog,wiki", "blog,wiki", "wiki", "wiki"),
    ],
)
async def test_a_deploy_ends_only_a_sharing_that_its_file_had_and_names_who_loses_access(
    site: Site, first, by_hand, second, wanted
) -> None:
    await site.deploy(sharing_file(first))
    await change(site, "shop_web", annotations={"labels": {SHARED: by_hand}})
    await add_blog(site, "zip@swarm")
    plan = await site.deploy(f"{sharing_file(second)}# Again.\n")
    assert site.daemon.cluster.service("shop_web").spec.annotations.labels.get(SHARED) == wanted
    assert ("no longer shared with blog, which closes routes of blog_web" in plan) == ("blog" in first)
    assert ("it keeps what no file has named: sharing with" in plan) == ("blog" not in first)


def config_file(stacks: str) -> str:
    shared = f", {SHARED}: '{stacks}'" if stacks else ""
    return f"""{sharing_file("")}    configs: [zip]
configs:
  zip:
    content: "http: {{middlewares: {{zip: {{compress: {{}}}}}}}}"
    labels: {{{PURPOSE}: {MIDDLEWARES}{shared}}}
"""


async def test_a_config_keeps_the_sharing_set_by_hand_until_a_file_has_named_it(site: Site) -> None:
    def config() -> Config:
        return site.daemon.cluster.store.configs.by_name("shop_zip")

    await site.deploy(config_file("wiki"))
    shared = copy.deepcopy(config())
    shared.spec.annotations.labels[SHARED] = "wiki,blog"
    await site.daemon.cluster.put(shared)
    await add_blog(site, "zip@file")
    for stacks, wanted in (("wiki", "wiki,blog"), ("", "blog"), ("blog", "blog"), ("", None)):
        plan = await site.deploy(f"{config_file(stacks)}# Again.\n")
        assert config().spec.annotations.labels.get(SHARED) == wanted
        assert ("config shop_zip is no longer shared with blog, which closes routes of blog_web" in plan) == (
            not wanted
        )


def test_the_sharing_of_a_config_that_an_earlier_release_has_deployed_is_unknown() -> None:
    revisions = [StoredRevision(content=pack(StackRevision(objects=["config old"])))]
    assert not LastDeploys(revisions).unnamed_sharing("config old", {SHARED: "blog"})
    assert LastDeploys(revisions).unnamed_sharing("config by-hand", {SHARED: "blog"}) == {"sharing with blog"}
