"""The errors of the real git client say whether the server has refused the credentials, or a disk is full."""

import pytest

from flota.integrations.git import GitError, Remote
from flota.v1.releases_pb2 import SOURCE_FAULT_DISK_FULL, SOURCE_FAULT_GIT_CREDENTIALS, SOURCE_FAULT_UNSPECIFIED
from tests.unit.worker.images.odd_registry import odd_registry

pytestmark = pytest.mark.needs("git")


@pytest.mark.parametrize(
    ("status", "fault"),
    [
        (401, SOURCE_FAULT_GIT_CREDENTIALS),
        (403, SOURCE_FAULT_GIT_CREDENTIALS),
        (404, SOURCE_FAULT_UNSPECIFIED),
        (500, SOURCE_FAULT_UNSPECIFIED),
    ],
)
async def test_only_a_refusal_blames_the_credentials_and_the_servers_text_blames_nothing(status, fault, tmp_path):
    with odd_registry() as server:
        headers = {"Content-Type": "text/plain", "WWW-Authenticate": 'Basic realm="git"'}
        server.before = lambda request: request.reply(status, b"fatal: No space left on device\n", **headers)
        with pytest.raises(GitError) as caught:
            await Remote(f"http://{server.address}/shop.git", b"expired", "", tmp_path).head("main", 60)
    assert caught.value.fault == fault


async def test_a_failed_write_blames_the_disk(tmp_path):
    remote = Remote("git://unused.test/shop.git", b"", "", tmp_path)
    await remote.git("init", "--quiet", limit=60)
    empty_tree = (await remote.git("write-tree", limit=60)).decode().strip()
    with pytest.raises(GitError) as caught:
        await remote.git("archive", "--output=/dev/full", empty_tree, limit=60)
    assert caught.value.fault == SOURCE_FAULT_DISK_FULL
