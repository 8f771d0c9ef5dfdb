"""What a deploy without --build builds, and Git repositories as contexts."""

import copy
import http.server
import os
import socketserver
import subprocess
import threading
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from flota.client.errors import ClientError
from flota.client.images import image_pins
from flota.client.stacks.git_contexts import with_checkouts
from flota.client.stacks.needed_builds import check_can_build
from flota.rpc.errors import NotFound, PermissionDenied, Unavailable
from flota.stacks.records import pack, unpack
from flota.v1.local_pb2 import ResolveImageResponse
from tests.unit.cli.built_stacks import BUILT, stack_of
from tests.unit.cli.stacks import UNCHANGED, write

PUSHED = "sha256:" + "1" * 64


@pytest.fixture
def deploy(swarm, flota, tmp_path):
    """Return a function that deploys services with these keys. Its result also tells whether anything was built."""
    (tmp_path / "Dockerfile").write_text("FROM busybox")
    swarm.agent.registry = {}

    def run(web, *flags, **others):
        lines = (f"  {name}: {{{keys}, deploy: {{replicas: 0}}}}\n" for name, keys in {"web": web, **others}.items())
        swarm.agent.built = None
        done = flota(
            "stack", "deploy", "-d", *flags, "-c", str(write(tmp_path, "services:\n" + "".join(lines))), "shop"
        )
        return done, swarm.agent.built is not None

    return run


def digest(swarm, name="shop_web"):
    return swarm.cluster.service(name).spec.task.container.image.partition("@")[2]


@pytest.mark.parametrize(
    ("keys", "error"),
    [("", Unavailable), ("image: app, ", Unavailable), ("image: app, ", PermissionDenied), ("image: a/b, ", NotFound)],
)
def test_a_missing_image_is_built_once(swarm, deploy, keys, error):
    swarm.agent.registry_error = error
    done, built = deploy(f"{keys}build: .")
    assert (done.status, built, digest(swarm)) == (0, True, BUILT), done.err
    swarm.agent.registry = {"shop-web": PUSHED}
    done, built = deploy(f"{keys}build: .")
    assert (done.lines[-1], built) == (UNCHANGED, False)
    assert deploy(f"{keys}build: .", "--build")[1]


@pytest.mark.parametrize("image", ["app", "team/app"])
def test_an_image_that_exists_is_not_built_even_if_its_registry_fails_later(swarm, deploy, image):
    swarm.agent.registry, keys = {image: PUSHED}, f"image: {image}, build: ."
    assert not deploy(keys)[1]
    swarm.agent.registry = {}
    assert not deploy(keys, new=keys)[1]
    assert digest(swarm) == digest(swarm, "shop_new") == PUSHED


@pytest.mark.parametrize("error", [Unavailable, PermissionDenied])
def test_a_working_tree_does_not_replace_a_pushed_image(swarm, deploy, error):
    swarm.agent.registry_error, keys = error, "image: registry.test/app, build: ."
    done, built = deploy(keys)
    assert (done.status, built, list(swarm.cluster.store.services)) == (1, False, [])
    assert "flota login registry.test and add --with-registry-auth" in done.err
    assert "--build" in done.err
    done, built = deploy(keys, "--resolve-image", "never")
    assert (done.status, built) == (0, False)
    assert deploy(keys, "--build")[1]


def test_a_deployed_service_is_not_built_under_a_tag_that_was_not_pushed(swarm, deploy):
    swarm.agent.registry, swarm.agent.registry_error = {"team/app:1": PUSHED}, NotFound
    deploy("image: 'team/app:1', build: .")
    done, built = deploy("image: 'team/app:2', build: .")
    assert (done.status, built, digest(swarm)) == (1, False, PUSHED)
    assert ("push the image" in done.err, "--with-registry-auth" in done.err) == (True, False)


@pytest.mark.parametrize("command", [("diff",), ("deploy", "--plan")])
def test_a_plan_is_shown_before_its_image_is_built_or_pushed(swarm, flota, deploy, tmp_path, command):
    swarm.agent.registry, swarm.agent.registry_error = {"team/app:1": PUSHED}, NotFound
    deploy("image: 'team/app:1', build: .")
    file = tmp_path / "compose.yml"
    done = flota("stack", *command, "-c", str(file), "shop")
    assert (done.status, "would be refused" in done.err) == (0, False)
    file.write_text(file.read_text().replace("app:1", "app:2"))
    done = flota("stack", *command, "-c", str(file), "shop")
    assert (done.status, "team/app:2" in done.out, "would be refused" in done.err) == (2, True, True)


@pytest.mark.parametrize(("image", "status"), [("registry.test/app:2", 0), ("registry.test/other", 1)])
def test_a_new_service_finds_its_image_with_the_login_of_those_that_share_it(swarm, deploy, monkeypatch, image, status):
    swarm.agent.registry = {"registry.test/app:1": PUSHED}
    deploy("image: 'registry.test/app:1', build: .")

    async def resolve_for(session, request, services):
        if "shop_web" in services:
            return ResolveImageResponse(digest=PUSHED)
        return await session.agent.ResolveImage(request)

    swarm.agent.registry_error = PermissionDenied
    monkeypatch.setattr(image_pins, "_resolve_for", resolve_for)
    done, built = deploy("image: 'registry.test/app:2', build: .", worker=f"image: '{image}', build: .")
    assert (done.status, built) == (status, False), done.err


def test_only_the_builds_that_run_need_their_variables(swarm, deploy):
    swarm.agent.registry, unset = {"app": PUSHED}, "build: {args: {A: $NOT_SET}}"
    done, built = deploy(unset)
    assert (done.status, built) == (1, False)
    done, built = deploy("build: .", other=f"image: app, {unset}")
    assert (done.status, built, digest(swarm, "shop_other")) == (0, True, PUSHED)


def test_pull_policy_build_builds_in_each_deploy(swarm, deploy):
    swarm.agent.registry = {"team/app": PUSHED}
    assert [deploy("image: team/app, build: ., pull_policy: build")[1] for _ in range(2)] == [True, True]


def test_pull_policy_build_that_an_earlier_release_ignored_replaces_no_image(swarm, deploy):
    swarm.agent.registry, keys = {"team/app": PUSHED}, "image: team/app, build: ."
    deploy(keys)
    (stored,) = map(copy.deepcopy, swarm.cluster.store.stack_revisions)
    revision = unpack(stored.content)
    revision.lists_keys = False
    stored.content, stored.compose.text = pack(revision), "services: {web: {pull_policy: build}}"
    swarm.run(swarm.cluster.put(stored))
    for _ in range(2):
        done, built = deploy(f"{keys}, pull_policy: build")
        assert (done.lines[-1], built) == (UNCHANGED, False)
    deploy(keys)
    assert deploy(f"{keys}, pull_policy: build")[1]


def test_a_remote_session_is_refused_with_the_name_of_the_service():
    with pytest.raises(ClientError, match="service shop_web needs a build"):
        check_can_build(SimpleNamespace(remote=True), stack_of(web="build: ."), ["web"])


@pytest.fixture
def url(tmp_path):
    (tmp_path / "r.git/sub").mkdir(parents=True)
    script = (
        "git init -q; git config user.name t; git config user.email t@localhost; echo FROM one >sub/Dockerfile; "
        "git add .; git commit -qm 1; git tag v1; echo FROM two >Dockerfile; ln -s ../.. up; "
        "git add .; git commit -qm 2; git checkout -qb link; ln -s ../x Dockerfile.dockerignore; "
        "git add .; git commit -qm 3; git checkout -q -"
    )
    subprocess.run(["sh", "-ec", script], cwd=tmp_path / "r.git", check=True)
    environment = dict(os.environ)

    class Handler(socketserver.BaseRequestHandler):
        def handle(self):
            command = ["git", "daemon", "--inetd", "--export-all", f"--base-path={tmp_path}"]
            subprocess.run(command, stdin=self.request, stdout=self.request, env=environment, check=False)

    with socketserver.TCPServer(("127.0.0.1", 0), Handler) as server:
        (thread := threading.Thread(target=server.serve_forever, args=(0.01,))).start()
        yield f"git://127.0.0.1:{server.server_address[1]}/r.git"
        server.shutdown()
        thread.join()


@pytest.mark.needs("git")
def test_a_repository_is_a_context(swarm, deploy, url, tmp_path, monkeypatch):
    monkeypatch.setenv("GIT_DIR", str(tmp_path / "of-a-hook"))
    done, built = deploy(f"build: '{url}#v1:sub'")
    assert (done.status, built, digest(swarm)) == (0, True, BUILT), done.err
    (one,) = stack_of(web=f"build: '{url}'").builds
    head, tagged = with_checkouts([one, replace(one, context=f"{url}#v1:sub")], tmp_path)
    assert [Path(each.context, "Dockerfile").read_text() for each in (head, tagged)] == ["FROM two\n", "FROM one\n"]
    assert sorted(os.listdir(head.context)) == ["Dockerfile", "sub", "up"]
    assert not (tmp_path / "of-a-hook").exists()


@pytest.mark.needs("git")
@pytest.mark.parametrize(
    ("part", "said"),
    [("nope", "nope"), (":up", "outside the repository"), ("link", "outside the repository"), (":no", "no folder")],
)
def test_a_context_that_the_repository_lacks_changes_nothing(swarm, deploy, url, part, said):
    done, built = deploy(f"build: '{url}#{part}'")
    assert (done.status, built, said in done.err, list(swarm.cluster.store.services)) == (1, False, True, [])


@pytest.mark.needs("git")
@pytest.mark.parametrize("login", ["", "hunter2@", "ann:hunter2@"])
def test_a_refused_login_is_not_printed(deploy, monkeypatch, login):
    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response_only(401)
            self.send_header("WWW-Authenticate", "Basic")
            self.end_headers()

    for name, value in {"GIT_TERMINAL_PROMPT": "0", "GIT_ASKPASS": "", "no_proxy": "127.0.0.1"}.items():
        monkeypatch.setenv(name, value)
    with socketserver.TCPServer(("127.0.0.1", 0), Handler) as server:
        (thread := threading.Thread(target=server.serve_forever, args=(0.01,))).start()
        host = f"127.0.0.1:{server.server_address[1]}"
        done, _ = deploy(f"build: 'http://{login}{host}/r.git'")
        server.shutdown()
        thread.join()
    assert (done.status, f"http://{host}" in done.err, "hunter2" in done.err) == (1, True, False), done.err


@pytest.mark.parametrize(
    ("keys", "is_kept"),
    [
        ("build: 'https://ann:hunter2@127.0.0.1/r.git'", False),
        ("build: 'https://hunter2@127.0.0.1/r.git', profiles: [other]", False),
        ("build: {additional_contexts: {a: 'https://hunter2@127.0.0.1/r.git'}}", False),
        ("build: 'https://ann:${TOKEN}@127.0.0.1/r.git'", True),
        ("build: 'ssh://git@127.0.0.1/r.git'", True),
    ],
)
def test_a_password_in_a_context_is_not_stored(swarm, deploy, monkeypatch, keys, is_kept):
    monkeypatch.setenv("TOKEN", "hunter2")
    swarm.agent.registry = {"app": PUSHED}
    done, built = deploy("image: app", other=f"image: app, {keys}")
    assert (done.status, built) == (0, False), done.err
    (stored,) = swarm.cluster.store.stack_revisions
    assert (bool(stored.compose.text), b"hunter2" in stored.SerializeToString()) == (is_kept, False)
