"""flota pulls whatever Docker can pull: across redirects, from slow caches and mirrors, and with imperfect layers."""

import asyncio
import base64
import gzip
import json
import threading
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from flota.base import conditions
from flota.worker.images.distribution import transfer
from flota.worker.images.errors import BadImage, PullRefused, RateLimited
from flota.worker.images.store import ImageStore
from tests.unit.worker.images.making import MadeImage, tar
from tests.unit.worker.images.odd_registry import AUTH, LOGIN, OddRegistry, Request, odd_registry

pytestmark = pytest.mark.needs("root")
ONE = MadeImage([tar([("one", b"1")])])
LAYER = json.loads(ONE.manifest)["layers"][0]["digest"]


@pytest.fixture
async def store(tmp_path: Path) -> AsyncIterator[ImageStore]:
    made = ImageStore(tmp_path / "images")
    await made.start()
    yield made
    await made.stop()


@pytest.fixture
def registry() -> Iterator[OddRegistry]:
    with odd_registry() as made:
        made.put(ONE)
        yield made


@pytest.fixture
def other() -> Iterator[OddRegistry]:
    with odd_registry() as made:
        made.put(ONE)
        yield made


def wants_login(request: Request) -> bool:
    return request.shown != LOGIN and request.reply(401, WWW_Authenticate='Basic realm="here"')


def wants_token(request: Request, login: str = "") -> bool:
    """Require a bearer token, from a token server that is reached through a redirect."""
    if request.path.startswith("/old-token"):
        return request.reply(301, Location=request.path.replace("/old-token", "/token"))
    if request.path.startswith("/token"):
        return request.reply(200, b'{"token": "good"}') if request.shown == login else request.reply(401)
    challenge = f'Bearer realm="http://{request.headers["Host"]}/old-token"'
    return request.shown != "Bearer good" and request.reply(401, WWW_Authenticate=challenge)


async def test_a_stalled_transfer_is_a_condition_until_it_ends(store, registry, monkeypatch) -> None:
    monkeypatch.setattr(transfer, "_STALL_POLL_INTERVAL", 0.01)
    monkeypatch.setattr(transfer, "_STALL_TIMEOUT", 0.05)
    released, name = threading.Event(), f"{registry.address}/app:1"
    registry.before = lambda request: LAYER in request.path and not released.wait(60)

    def codes() -> list[str]:
        return [one.code for one in conditions.listed() if one.subject == name]

    pulling = asyncio.create_task(store.pull(name))
    try:
        async with asyncio.timeout(60):
            while codes() != ["image-transfer-stalled"]:  # noqa: ASYNC110 - conditions have no event
                await asyncio.sleep(0.01)
    finally:
        released.set()
    assert ((await pulling).id, codes()) == (ONE.id, [])


async def test_a_token_servers_redirect_is_followed(store: ImageStore, registry: OddRegistry) -> None:
    registry.before = lambda request: wants_token(request, LOGIN)
    assert (await store.pull(f"{registry.address}/app:1", AUTH)).id == ONE.id


async def test_a_public_image_arrives_with_an_expired_login(store: ImageStore, registry: OddRegistry) -> None:
    name = f"{registry.address}/app:1"
    registry.before = lambda request: wants_token(request, "another login")
    with pytest.raises(PullRefused):
        await store.pull(name, AUTH)
    registry.before = wants_token
    assert (await store.resolve(name, AUTH)).digest == ONE.digest
    assert (await store.pull(name, AUTH)).id == ONE.id


async def test_a_registry_token_is_sent_unchanged(store: ImageStore, registry: OddRegistry) -> None:
    registry.before = lambda request: wants_token(request, LOGIN)
    auth = base64.b64encode(b'{"registrytoken": "good"}').decode()
    assert (await store.pull(f"{registry.address}/app:1", auth)).id == ONE.id


@pytest.mark.parametrize(("guard", "auth"), [(wants_login, AUTH), (wants_token, "")])
async def test_a_registrys_redirect_to_another_host_is_followed(store, registry, other, guard, auth) -> None:
    registry.before = lambda request: request.reply(308, Location=f"http://{other.address}{request.path}")
    other.before = guard
    assert (await store.pull(f"{registry.address}/app:1", auth)).id == ONE.id


async def test_a_blob_server_gets_a_token_but_no_credentials(store, registry, other) -> None:
    def redirect(request: Request) -> bool:
        moved = f"http://{other.address}{request.path}?name=a b"
        return wants_login(request) or ("/blobs/" in request.path and request.reply(307, Location=moved))

    registry.before, other.before = redirect, wants_login
    with pytest.raises(PullRefused):
        await store.pull(f"{registry.address}/app:1", AUTH)
    other.before = wants_token
    assert (await store.pull(f"{registry.address}/app:1", AUTH)).id == ONE.id
    assert {shown for _, _, shown in other.requests} == {"", "Bearer good"}


@pytest.mark.parametrize("what", ["/manifests/", LAYER, "/token"])
async def test_a_long_rate_limit_is_reported_without_a_retry(store, registry, what) -> None:
    def limit(request: Request) -> bool:
        if what in request.path:
            return request.refuse(429, "TOOMANYREQUESTS", "limit reached", Retry_After=3600)
        return wants_token(request)

    registry.before = limit
    with pytest.raises(RateLimited, match=r"try again in 3600 s") as raised:
        await store.pull(f"{registry.address}/app:1")
    assert "limit reached" in str(raised.value)
    # A token is requested twice: for the HEAD request and for the GET request.
    assert registry.count("GET", what) == (2 if what == "/token" else 1)


async def test_an_unchanged_tag_needs_only_head_requests(store: ImageStore, registry: OddRegistry) -> None:
    name = f"{registry.address}/app:1"
    await store.pull(name)
    del registry.requests[:]
    assert (await store.pull(name)).id == ONE.id
    assert (await store.resolve(name)).digest == ONE.digest
    assert (registry.count("HEAD", "/app/"), registry.count("GET", "/app/")) == (2, 0)
    registry.before = wants_login
    for reference in (name, f"{name}@{ONE.digest}"):
        with pytest.raises(PullRefused):
            await store.resolve(reference)


async def test_a_cache_that_refuses_head_and_compresses_manifests_works(
    store: ImageStore, registry: OddRegistry
) -> None:
    def cache(request: Request) -> bool:
        if request.command == "HEAD":
            return request.reply(405)
        return "/manifests/" in request.path and request.reply(
            200, gzip.compress(ONE.manifest), Content_Encoding="gzip"
        )

    registry.before = cache
    assert (await store.pull(f"{registry.address}/app:1")).id == ONE.id


@pytest.mark.parametrize("headers_first", [False, True])
async def test_a_layer_may_take_longer_than_the_pull_limit_to_start(
    tmp_path: Path, registry: OddRegistry, headers_first: bool
) -> None:
    def slow(request: Request) -> bool:
        if LAYER not in request.path:
            return False
        if headers_first:
            request.reply(200, Content_Length=len(ONE.stored[0]))
        time.sleep(0.7)
        return headers_first and bool(request.wfile.write(ONE.stored[0]))

    registry.before = slow
    store = ImageStore(tmp_path / "images", pull_limit=0.5)
    await store.start()
    try:
        assert (await store.pull(f"{registry.address}/app:1")).id == ONE.id
    finally:
        await store.stop()
    assert registry.count("GET", LAYER) == 1


async def test_stop_interrupts_a_stalled_response_with_connection_close(tmp_path, registry) -> None:
    waiting, over = threading.Event(), threading.Event()

    def unreachable(request: Request) -> bool:
        if LAYER not in request.path:
            return False
        request.reply(200, b"1", Content_Length=1000, Connection="close")
        waiting.set()
        return over.wait(120)

    registry.before = unreachable
    store = ImageStore(tmp_path / "images", pull_limit=600)
    await store.start()
    pulling = asyncio.create_task(store.pull(f"{registry.address}/app:1"))
    try:
        async with asyncio.timeout(60):
            while not any(one.stat().st_size for one in (tmp_path / "images/partial").iterdir()):  # noqa: ASYNC110
                await asyncio.sleep(0.005)
            await store.stop()
    finally:
        over.set()
        await asyncio.gather(pulling, return_exceptions=True)


@pytest.mark.parametrize(
    "layer",
    [b"", tar([("a", b"1")])[:513], tar([("a", b"1")])[:700], tar([("a", b"1")])[:1024], tar([("b/../a", b"1")])],
)
async def test_imperfect_layers_are_pulled_and_saved(store: ImageStore, registry: OddRegistry, layer: bytes) -> None:
    image = MadeImage([*ONE.layers, layer], compression="gzip")
    image.stored[1] += b"trailing garbage"
    registry.put(image)
    pulled = await store.pull(f"{registry.address}/app:1")
    files = {one.name: one.read_bytes() for one in (store.layers_directory / pulled.layers[1]).iterdir()}
    assert files == ({"a": b"1"} if layer else {})
    assert layer in b"".join([part async for part in store.save([pulled.id])])
    assert [one.id for one in store.shared.held()] == [image.id]


async def test_a_mirror_of_the_swarm_gets_the_nodes_credentials(store, registry, tmp_path, monkeypatch) -> None:
    file = tmp_path / "auth.json"
    monkeypatch.setenv("REGISTRY_AUTH_FILE", str(file))
    store.use_registries([f"http://{registry.address}/hub/"], [])
    registry.before = wants_login
    with pytest.raises(Exception, match="cannot be reached"):
        await store.pull("app:1", AUTH)
    assert {shown for _, _, shown in registry.requests} == {""}, "the task's credentials are for Docker Hub"
    file.write_text(json.dumps({"auths": {f"https://{registry.address}/v1/": {"auth": LOGIN.split()[1]}}}))
    assert (await store.pull("app:1")).id == ONE.id
    assert registry.count("GET", "/hub/v2/library/app/manifests/1")


@pytest.mark.parametrize("login", ["", "me:p%40ss@"])
async def test_an_image_is_pulled_through_a_socks_proxy(
    store: ImageStore, registry: OddRegistry, monkeypatch, login: str
) -> None:
    asked = set()

    async def pipe(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(65536):
            writer.write(data)
        writer.close()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readexactly((await reader.readexactly(2))[1])
        writer.write(b"\5\2" if login else b"\5\0")
        if login:
            writer.write(b"\1\0" if await reader.readexactly(9) == b"\1\2me\4p@ss" else b"\1\1")
        asked.add(await reader.readexactly((await reader.readexactly(5))[4] + 2))
        there, back = await asyncio.open_connection(*registry.address.split(":"))
        writer.write(b"\5\0\0\1" + bytes(6))
        await asyncio.gather(pipe(reader, back), pipe(there, writer), return_exceptions=True)

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    try:
        for name in ("HTTP_PROXY", "HTTPS_PROXY"):
            monkeypatch.setenv(name, f"socks5://{login}127.0.0.1:{server.sockets[0].getsockname()[1]}")
        store.use_registries([], ["registry.test:5000"])
        assert (await store.pull("registry.test:5000/app:1")).id == ONE.id
    finally:
        server.close()
    assert asked == {b"registry.test" + (5000).to_bytes(2, "big")}


async def test_keys_of_manifests_and_configurations_match_in_any_case(store, registry) -> None:
    image = MadeImage(ONE.layers, {"user": "1000", "Env": None, "labels": {"a": "1", "A": "2"}})
    registry.put(image)
    manifest = image.manifest.replace(b'"layers"', b'"Layers"').replace(b'"digest"', b'"Digest"')
    registry.before = lambda request: "/manifests/" in request.path and request.reply(200, manifest)
    config = (await store.pull(f"{registry.address}/app:1")).config
    assert (config.user, config.labels) == ("1000", {"a": "1", "A": "2"})


async def test_a_stored_image_with_a_bad_value_under_a_once_ignored_key_still_opens(
    tmp_path, registry, monkeypatch
) -> None:
    registry.put(image := MadeImage(ONE.layers, {"user": 1000, "Cmd": ["run"]}))
    store = ImageStore(tmp_path / "images")
    await store.start()
    try:
        with pytest.raises(BadImage, match="User is no text"):
            await store.pull(f"{registry.address}/app:1")
        with monkeypatch.context() as earlier_release:
            earlier_release.setattr("flota.worker.images.config.read_json", lambda data, _: json.loads(data))
            await store.pull(f"{registry.address}/app:1")
    finally:
        await store.stop()
    store = ImageStore(tmp_path / "images")
    await store.start()
    try:
        assert (await store.find(image.id)).config.cmd == ("run",)
    finally:
        await store.stop()
