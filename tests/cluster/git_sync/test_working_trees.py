"""Working trees that are kept between commits, with the real git client and the real child process."""

import asyncio
import os
import shutil
import subprocess

import pytest

from flota.base.background import cancel
from flota.checkout import fetching
from flota.checkout.builds import ContextDigests
from flota.checkout.fetching import Checkout
from flota.client.images.build_context import digest_of
from flota.integrations.git import GitError, Remote
from flota.manager.controllers.git_sync import working_trees
from flota.manager.controllers.git_sync.repository import Repositories
from flota.manager.controllers.git_sync.working_trees import WorkingTrees
from flota.stacks.errors import ComposeError
from flota.v1.following_pb2 import ReadCommitRequest
from tests.cluster.git_sync.repository import Repository
from tests.cluster.waiting import wait_until

pytestmark = pytest.mark.needs("git")
WEB = "services: {web: {image: busybox, %s}}\n"


@pytest.fixture
def shop(tmp_path):
    return Repository(tmp_path / "shop")


@pytest.fixture
def check_out(tmp_path, git_url):
    def check_out(folder="kept", reference="refs/heads/main"):
        checkout = Checkout(Remote(git_url, b"ci:token", "", tmp_path), tmp_path / folder)
        asyncio.run(checkout.fetch(reference))
        asyncio.run(checkout.fill())
        return checkout

    return check_out


def request_for(url, **fields):
    return ReadCommitRequest(name="shop", spec={"url": url, "branch": "main"}, git_credentials=b"ci:token", **fields)


def test_a_kept_tree_and_its_digests_equal_those_of_a_new_checkout(shop, check_out, tmp_path):
    (outside := tmp_path / "outside").mkdir()
    (outside / "f").write_text("untouched")
    submodule = f"mkdir app/a; git update-index --add --cacheinfo 160000,{'1' * 40},app/a"
    changes = (
        "mkdir -p app/a app/z; echo 1 | tee app/a/f app/z/f app/text",
        f"rm -r app/a; ln -s {outside} app/a",
        "rm app/a; mkdir app/a; echo 2 >app/a/f",
        f"git rm -qr app/a; {submodule}",
        "git rm -q --cached app/a; rmdir app/a; chmod +x app/text",
        "echo 'text eol=crlf' >.gitattributes",
        "rm .gitattributes",
        "echo text >Dockerfile.dockerignore",
        "git checkout -q --orphan new; git branch -M main; mv app/z app/b",
    )
    for number, change in enumerate(changes):
        subprocess.run(["sh", "-ec", change], cwd=shop.folder, check=True)
        commit = shop.commit({})
        kept, new = check_out(), check_out(f"new{number}")
        assert (kept.commit[:10], digest_of(kept.top, None)) == (commit, digest_of(new.top, None)), change
        digests, expected = ContextDigests(kept), digest_of(new.top / "app", new.top / "Dockerfile")
        assert digests.digest_of(kept.top / "app", kept.top / "Dockerfile") == expected, change
        digests.save()
    assert (outside / "f").read_text() == "untouched"


def test_unchanged_files_are_not_fetched_written_or_read_again(shop, check_out):
    shop.commit({"app/large": os.urandom(100_000).hex(), "page": "1"})
    first = check_out()
    large, digests = first.top / "app/large", ContextDigests(first)
    digest, written = digests.digest_of(large.parent, None), large.stat().st_mtime_ns
    digests.save()
    shop.commit({"page": "2"})
    shop.commit({"page": "3"})
    second = check_out()
    assert (large.stat().st_mtime_ns, second.size - first.size < 50_000) == (written, True)
    large.unlink()
    assert ContextDigests(second).digest_of(large.parent, None) == digest
    assert (check_out(reference=first.commit).top / "page").read_text() == "1"


def test_the_limits_apply_to_the_whole_commit_and_old_objects_are_dropped(shop, check_out, monkeypatch):
    monkeypatch.setattr(fetching, "MAX_FILES", 3)
    monkeypatch.setattr(fetching, "_MAX_PACKS", 2)
    for name in "abc":
        shop.commit({f"folder/{name}": name})
        checkout = check_out()
    assert len([*checkout.folder.rglob("*.pack")]) == 1
    shop.commit({"d": ""})
    with pytest.raises(ComposeError, match="more than 3 files"):
        check_out()
    assert not (checkout.top / "d").exists()


@pytest.mark.parametrize("fault", ["kill -9 $PPID", "echo No space left on device >&2"])
async def test_a_tree_whose_update_has_failed_is_not_reused(shop, git_url, tmp_path, monkeypatch, fault):
    repositories = Repositories(WorkingTrees(tmp_path / "disk", bool), tmp_path / "memory", None)

    async def read():
        try:
            return (await repositories.read("id", request_for(git_url), "", "", print)).error
        except GitError as error:
            return str(error)

    shop.commit({"compose.yml": WEB % ""})
    assert (await read(), [*tmp_path.glob("memory/*")]) == ("", [])
    (kept,) = tmp_path.glob("disk/*")
    (git := tmp_path / "bin/git").parent.mkdir()
    git.write_text(f'#!/bin/sh\ncase "$*" in *read-tree*) {fault}; exit 1;; esac\nexec {shutil.which("git")} "$@"\n')
    git.chmod(0o755)
    monkeypatch.setenv("PATH", str(git.parent), prepend=os.pathsep)
    assert ("was killed" if "kill" in fault else "No space left") in await read()
    assert (kept.exists(), [*tmp_path.glob("memory/*")]) == (False, [])


async def test_trees_are_deleted_when_they_are_unwanted_or_take_too_much_space(tmp_path, monkeypatch):
    monkeypatch.setattr(working_trees, "_CHECK_INTERVAL", 0.01)
    monkeypatch.setattr(working_trees, "beyond_reserve", lambda place: (free, 1 << 30))
    free, wanted = 1 << 40, set("abcd")
    trees = WorkingTrees(tmp_path, wanted.__contains__)

    async def use(stack, url="1"):
        async with trees.use(stack, url) as tree:
            (tree.folder / f"{stack}{url}").touch()
            tree.size = 300 << 20

    async def until_left(*names):
        def are_left():
            return sorted(name for _, _, files in os.walk(tmp_path) for name in files) == list(names)

        await asyncio.to_thread(wait_until, are_left, f"{names} are left")

    (tmp_path / "of a killed manager").touch()
    running = asyncio.create_task(trees.run())
    await until_left()
    for stack in "abcad":
        await use(stack)
    await until_left("a1", "c1", "d1")
    await use("a", url="2")
    wanted.remove("d")
    await until_left("a2", "c1")
    free = 400 << 20
    await until_left("a2")
    await cancel(running)
    await until_left()


def test_a_repository_with_sha256_ids_is_checked_out(tmp_path, request):
    subprocess.run(["git", "init", "-q", "-b", "main", "--object-format=sha256", tmp_path / "shop"], check=True)
    request.getfixturevalue("shop").commit({"compose.yml": WEB % ""})
    for _ in ("new tree", "kept tree"):
        checkout = request.getfixturevalue("check_out")()
        assert (len(checkout.commit), (checkout.top / "compose.yml").exists()) == (64, True)


@pytest.mark.parametrize(("count", "is_allowed"), [(260, True), (270, False)])
async def test_the_configs_of_a_commit_have_the_limit_of_any_project(shop, git_url, tmp_path, count, is_allowed):
    repositories = Repositories(WorkingTrees(tmp_path / "disk", bool), tmp_path / "memory", None)
    names = [f"c{number}" for number in range(count)]
    configs = "configs:\n" + "".join(f"  {name}: {{file: large}}\n" for name in names)
    shop.commit({"compose.yml": WEB % f"configs: [{', '.join(names)}]" + configs, "large": "x" * 500_000})
    read = await repositories.read("id", request_for(git_url), "", "", print)
    assert len(read.stack.configs) == (count if is_allowed else 0), read.error
    assert ("more than 134,217,728 bytes in secrets and configs" in read.error) != is_allowed
