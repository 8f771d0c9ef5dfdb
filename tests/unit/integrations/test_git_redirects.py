"""The real git client follows a redirect with its credentials only on the same server."""

import pytest

from flota.integrations.git import GitError, Remote
from tests.unit.worker.images.odd_registry import LOGIN, odd_registry

pytestmark = pytest.mark.needs("git")
COMMIT = "1" * 40


async def test_credentials_follow_a_redirect_only_on_the_same_server(tmp_path):
    with odd_registry() as server, odd_registry() as other:
        targets = {"shop": "/shop.git", "moved": f"http://{other.address}/shop.git", "loop": "/loop"}

        def serve(request):
            _, name, rest = request.path.split("/", 2)
            if name in targets:
                return request.reply(301, Location=f"{targets[name]}/{rest}")
            if request.shown != LOGIN or not rest.startswith("info/refs"):
                return request.reply(404)
            return request.reply(200, f"{COMMIT}\trefs/heads/main\n".encode())

        async def head(name):
            return await Remote(f"http://{server.address}/{name}", b"user:secret", "", tmp_path).head("main", 60)

        server.before = serve
        assert await head("shop") == COMMIT
        with pytest.raises(GitError, match=f"another server: .* use {targets['moved']}$"):
            await head("moved")
        with pytest.raises(GitError, match="more than 3 times"):
            await head("loop")
        assert other.requests == []
