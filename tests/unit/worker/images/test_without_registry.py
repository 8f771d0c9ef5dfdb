"""Nodes stand in for a registry that fails, and give a private image to nobody who could not have pulled it."""

import base64
import json
import threading

import pytest

from flota.rpc.errors import FlotaError
from flota.specs.images.image_ownership import pull_receipt
from flota.specs.images.image_references import ImageReference
from flota.worker.images.distribution import sources
from flota.worker.images.errors import PullRefused
from flota.worker.images.index.index import Index
from flota.worker.images.registry import fetching, repository
from tests.unit.worker.images.making import MadeImage, tar
from tests.unit.worker.images.nodes import cluster  # noqa: F401
from tests.unit.worker.images.odd_registry import AUTH, LOGIN, odd_registry

pytestmark = pytest.mark.needs("root")
APP = MadeImage([tar([("code", b"secret")])])
LAYER = json.loads(APP.manifest)["layers"][0]["digest"]
WRONG = base64.urlsafe_b64encode(b'{"username": "user", "password": "wrong"}').decode()


def login(auth):
    async def credentials():
        return auth

    return credentials


def unauthorized(request):
    return request.refuse(401, "UNAUTHORIZED", "authentication required", WWW_Authenticate='Basic realm="test"')


def private(request):
    return request.shown != LOGIN and unauthorized(request)


FAILURES = {
    "refuses": unauthorized,
    "deleted": lambda request: request.reply(404),
    "limits": lambda request: request.reply(429, Retry_After=600),
    "parked": lambda request: request.reply(200, b"<html>"),
}


@pytest.fixture
def registry(monkeypatch):
    monkeypatch.setattr(sources, "_REPORT_DELAY", 0)
    monkeypatch.setattr(fetching, "ATTEMPTS", 0)
    with odd_registry() as made:
        made.put(APP)
        yield made


@pytest.fixture
def pinned(registry):
    return f"{registry.address}/app:1@{APP.digest}"


@pytest.fixture
async def nodes(cluster):  # noqa: F811
    cluster.granted.add("db")
    return await cluster.node("n1", "127.0.0.11"), await cluster.node("n2", "127.0.0.12", pull_limit=600)


@pytest.mark.parametrize("failure", FAILURES)
@pytest.mark.parametrize(("auth", "service"), [("", "any"), (AUTH, "db")], ids=["public", "private"])
async def test_an_image_comes_from_a_node_whatever_the_registry_answers(
    nodes, registry, pinned, failure, auth, service
):
    await nodes[0].provide(pinned, login(auth))
    registry.before = FAILURES[failure]
    assert (await nodes[1].provide(pinned, login(auth), service)).id == APP.id


async def test_a_hanging_registry_is_not_awaited(nodes, registry, pinned, monkeypatch):
    monkeypatch.setattr(sources, "REGISTRY_LIMIT", 0.1)
    await nodes[0].provide(pinned)
    released = threading.Event()
    registry.before = lambda _: released.wait()
    try:
        assert (await nodes[1].provide(pinned)).id == APP.id
    finally:
        released.set()


@pytest.mark.parametrize("has_copy", [False, True])
async def test_another_service_gets_no_private_image(nodes, registry, pinned, has_copy):
    home, standby = nodes
    registry.before = private
    await home.provide(pinned, login(AUTH), "db")
    if has_copy:
        await standby.keep_for("db", pinned)
    with odd_registry() as other:
        # This registry has the image's documents, which users can inspect, but not its layer.
        other.put(APP)
        other.before = lambda request: LAYER in request.path and request.reply(404)
        names = (
            pinned,
            f"{registry.address}/app@{APP.id}",
            f"{other.address}/app@{APP.digest}",
            f"{other.address}/app:1",
        )
        for registry.before in (private, *FAILURES.values()):
            for name in names:
                for auth in ("", WRONG):
                    with pytest.raises(FlotaError):
                        await standby.provide(name, login(auth), "other")
    registry.before = private
    with pytest.raises(PullRefused, match="may not exist"):
        await standby.pull(pinned)
    assert (await standby.provide(pinned, login(AUTH), "other")).id == APP.id


async def test_a_kept_copy_costs_no_pull_and_serves_its_services_without_a_leader(cluster, nodes, registry, pinned):  # noqa: F811
    home, standby = nodes
    await home.provide(pinned, login(AUTH), "db")
    registry.requests.clear()
    await standby.keep_for("db", pinned)
    cluster.granted.add("job")
    await standby.provide(pinned, service_id="job")
    standby.nodes = None
    for service in ("db", "job"):
        await standby.provide(pinned, service_id=service)
    assert registry.requests == []
    assert Index.read(cluster.directory / "n2-images/index.json").images[APP.id].provenance.kept_for == ("db", "job")


async def test_a_standbys_own_pull_is_restricted_too(nodes, registry, pinned):
    registry.before = private
    await nodes[1].keep_for("db", pinned, AUTH)
    with pytest.raises(PullRefused):
        await nodes[1].provide(pinned, service_id="other")


async def test_a_valid_login_gets_a_private_image_from_a_node_at_the_rate_limit(nodes, registry, pinned):
    await nodes[0].provide(pinned, login(AUTH))
    registry.before = lambda request: private(request) or (request.command == "GET" and FAILURES["limits"](request))
    assert (await nodes[1].provide(pinned, login(AUTH), "other")).id == APP.id


async def test_prune_keeps_an_image_that_a_service_is_pinned_to(nodes, pinned):
    store, users = nodes[0], ["", "service db"]

    async def needs(references):
        return [APP.digest]

    async def services_of(references):
        return users.pop()

    await store.provide(pinned)
    store.ask_for_needs(needs, services_of)
    assert not (await store.prune(lambda *_: True, all=True)).deleted
    assert APP.id in (await store.prune(lambda *_: True, all=True)).deleted


async def test_retries_fetch_a_pinned_manifest_once_and_still_need_the_login(nodes, registry, pinned):
    registry.before = lambda request: LAYER in request.path and request.reply(503)
    for _ in range(3):
        with pytest.raises(FlotaError, match="503"):
            await nodes[0].provide(pinned)
    assert registry.count("GET", "/manifests/") == 1
    registry.before = private
    with pytest.raises(PullRefused):
        await nodes[0].resolve(pinned)


async def test_a_stale_login_does_not_block_a_public_image(nodes, registry):
    def with_tokens(request):
        if request.path.startswith("/token"):
            return request.reply(403) if request.shown else request.reply(200, b'{"token": "anonymous"}')
        return not request.shown and request.reply(
            401, WWW_Authenticate=f'Bearer realm="http://{registry.address}/token"'
        )

    registry.before = with_tokens
    assert (await nodes[0].resolve(f"{registry.address}/app:1", WRONG)).digest == APP.digest
    assert (await nodes[0].pull(f"{registry.address}/app:1", WRONG)).id == APP.id


async def test_all_pages_of_tags_are_read(nodes, registry, monkeypatch):
    def paged(request):
        if request.path.endswith("/tags/list"):
            return request.reply(200, b'{"tags": ["1"]}', Link='</v2/app/tags/list?last=1>; rel="next"')
        return request.path.endswith("?last=1") and request.reply(200, b'{"tags": ["2"]}')

    registry.before, name = paged, f"{registry.address}/app"
    assert await nodes[0].tagged(name) == [f"{name}:1", f"{name}:2"]
    monkeypatch.setattr(repository, "_MAX_PAGES", 1)
    with pytest.raises(FlotaError, match="more than 1 pages"):
        await nodes[0].tagged(name)


async def test_a_node_reports_a_receipt_for_a_pull_but_not_for_a_cached_image(nodes, registry, pinned):
    registry.before = private
    for auth in (AUTH, WRONG):
        await nodes[0].provide(pinned, login(auth))
    (held,) = nodes[0].shared.held()
    assert held.pull_receipts == [pull_receipt(ImageReference.parse(pinned), AUTH)]
