"""A refused login or token is not sent again, and blocks neither public images nor the login's other repositories."""

import asyncio
import base64
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace

import pytest

from flota.worker.images.errors import PullRefused, RateLimited
from flota.worker.images.registry import refused_logins
from flota.worker.images.store import ImageStore
from tests.unit.worker.images.making import MadeImage, tar
from tests.unit.worker.images.odd_registry import AUTH, LOGIN, OddRegistry, Request, odd_registry

pytestmark = pytest.mark.needs("root")
ONE = MadeImage([tar([("one", b"1")])])


@dataclass
class Hub:
    """Answers as Docker Hub does. Repositories are public, private or missing by the start of their names."""

    registry: OddRegistry
    # The status for the login.
    status: int = 200
    uses_tokens: bool = True

    def __call__(self, request: Request) -> bool:
        if request.path.startswith("/token"):
            status = self.status if request.shown else 200
            token = f"{'user' if request.shown else 'anybody'}-{len(self.registry.requests)}"
            return request.reply(status, f'{{"token": "{token}", "details": "login: {status}"}}'.encode())
        is_user = "user" in request.shown or (request.shown == LOGIN and self.status == 200)
        if (is_user and "/missing" not in request.path) or (request.shown and "/public" in request.path):
            return False
        challenge = f'Bearer realm="http://{self.registry.address}/token"' if self.uses_tokens else 'Basic realm="r"'
        return request.refuse(401, "UNAUTHORIZED", "authentication required", WWW_Authenticate=challenge)

    def name(self, repository: str) -> str:
        return f"{self.registry.address}/{repository}:1"

    @property
    def logins(self) -> int:
        return sum(shown == LOGIN for _, _, shown in self.registry.requests)


@pytest.fixture
def hub(monkeypatch: pytest.MonkeyPatch) -> Iterator[Hub]:
    for name in ("REMEMBERED", "_MAX_WAIT"):
        monkeypatch.setattr(refused_logins, name, 600)
    with odd_registry() as registry:
        registry.put(ONE)
        registry.before = made = Hub(registry)
        yield made


@pytest.fixture
async def store(tmp_path: Path) -> AsyncIterator[ImageStore]:
    made = ImageStore(tmp_path / "images")
    await made.start()
    yield made
    await made.stop()


async def login() -> str:
    return AUTH


@pytest.mark.parametrize(("auth", "requests"), [("", 4), (AUTH, 6)])
async def test_a_missing_repository_costs_few_requests(store: ImageStore, hub: Hub, auth: str, requests: int) -> None:
    with pytest.raises(PullRefused, match="authentication required"):
        await store.pull(hub.name("missing"), auth)
    assert len(hub.registry.requests) == requests
    assert (await store.resolve(hub.name("private"), AUTH)).digest == ONE.digest


@pytest.mark.parametrize("status", [401, 403, 429])
async def test_a_deploy_of_public_images_sends_a_stale_login_once(store: ImageStore, hub: Hub, status: int) -> None:
    hub.status, names = status, [hub.name(f"public{number}") for number in range(5)]
    await asyncio.gather(*(store.resolve(name, AUTH) for name in names))
    images = await asyncio.gather(*(store.provide(name, login) for name in names))
    assert ({image.id for image in images}, hub.logins) == ({ONE.id}, 1)


@pytest.mark.parametrize("uses_tokens", [True, False])
async def test_lookups_of_private_images_stop_at_the_first_refusal(store, hub, uses_tokens) -> None:
    hub.status, hub.uses_tokens = 401, uses_tokens
    lookups = [store.resolve(hub.name(f"private{number}"), AUTH) for number in range(5)]
    errors = await asyncio.gather(*lookups, return_exceptions=True)
    assert all(isinstance(error, PullRefused) and f"private{n}" in str(error) for n, error in enumerate(errors))
    assert hub.logins == 1


async def test_a_long_command_sends_a_stale_login_once_and_a_later_one_tries_it_again(store, hub, monkeypatch) -> None:
    hub.status, now = 401, 1.0
    monkeypatch.setattr(refused_logins, "REMEMBERED", 10)
    monkeypatch.setattr(refused_logins, "time", SimpleNamespace(monotonic=lambda: now))
    for number in range(4):
        await store.resolve(hub.name(f"public{number}"), AUTH)
        now += 4
    assert hub.logins == 1
    now += 10
    await store.resolve(hub.name("public"), AUTH)
    assert hub.logins == 2


async def test_lookups_wait_for_a_slow_token_server_longer_than_for_a_repository(store, hub, monkeypatch) -> None:
    hub.status = 401
    monkeypatch.setattr(refused_logins, "_MAX_WAIT", 0)
    await asyncio.gather(*(store.resolve(hub.name(f"public{number}"), AUTH) for number in range(5)))
    assert hub.logins == 1


async def test_a_tasks_repeated_pull_sends_the_login_again_only_later(store, hub, monkeypatch) -> None:
    hub.status = 401
    for _ in range(3):
        with pytest.raises(PullRefused, match="login: 401"):
            await store.provide(hub.name("private"), login)
    assert hub.logins == 1
    hub.status = 200
    monkeypatch.setattr(refused_logins, "REMEMBERED", 0)
    assert (await store.provide(hub.name("private"), login)).id == ONE.id


async def test_a_new_pull_command_and_another_login_are_tried_at_once(store: ImageStore, hub: Hub) -> None:
    hub.status = 401
    with pytest.raises(PullRefused):
        await store.resolve(hub.name("private"), AUTH)
    hub.status = 200
    await store.resolve(hub.name("private"), base64.b64encode(b'{"username": "user", "password": "new"}').decode())
    assert (await store.pull(hub.name("private"), AUTH)).id == ONE.id


async def test_a_refusal_for_one_repository_does_not_stop_the_pull_of_another(store: ImageStore, hub: Hub) -> None:
    hub.uses_tokens = False
    with pytest.raises(PullRefused):
        await store.resolve(hub.name("missing"), AUTH)
    assert (await store.provide(hub.name("private"), login)).id == ONE.id


async def test_limits_stay_visible(store: ImageStore, hub: Hub) -> None:
    hub.status = 429
    with pytest.raises(RateLimited, match="login: 429"):
        await store.pull(hub.name("private"), AUTH)
    hub.registry.before = lambda request: hub(request) or request.refuse(429, "X", "pull limit", Retry_After=3600)
    with pytest.raises(RateLimited, match="pull limit"):
        await store.pull(hub.name("public"), AUTH)
