"""Image tags are pinned to digests. Without its registry, a service keeps its digest and the command fails."""

import asyncio
from pathlib import Path
from types import SimpleNamespace

import pytest

from flota.client import services
from flota.client.session import connect
from flota.rpc.errors import NotFound, PermissionDenied, Unavailable
from flota.v1.local_pb2 import Image, ResolveImageResponse
from flota.v1.types_pb2 import Platform
from tests.unit.cli.conftest import Flota
from tests.unit.cli.daemon import Daemon
from tests.unit.cli.stacks import write

ONE, TWO = "sha256:" + "1" * 64, "sha256:" + "2" * 64
WARNING = "could not be accessed on a registry to record its digest: each node will access it independently"


@pytest.fixture
def registry(swarm: Daemon) -> dict[str, str]:
    """The registry contents (image → digest) that the test daemon's worker sees."""
    swarm.agent.registry = {"web": ONE, "web:2": TWO}
    return swarm.agent.registry


def image_of(daemon: Daemon, service: str) -> str:
    return daemon.cluster.service(service).spec.task.container.image


def test_a_new_service_and_an_update_are_pinned(swarm: Daemon, flota: Flota, registry: dict[str, str]) -> None:
    done = flota("service", "create", "-d", "--name", "web", "--replicas", "0", "web")
    assert (done.status, done.err) == (0, "")
    assert image_of(swarm, "web") == f"web:latest@{ONE}"
    assert "web:latest" in flota("service", "ls").out
    assert ONE not in flota("service", "ls").out

    registry["web"] = TWO
    flota("service", "update", "-d", "--env-add", "A=1", "web")
    assert image_of(swarm, "web") == f"web:latest@{ONE}", "only another --image is asked for"
    flota("service", "update", "-d", "--image", "web:2", "web")
    assert image_of(swarm, "web") == f"web:2@{TWO}"
    assert len(swarm.agent.resolved) == 2


def test_a_missing_helper_is_a_warning_and_the_services_login_is_used(swarm, flota, registry, tmp_path, monkeypatch):
    async def resolve(reference, auth):
        if not auth:
            raise PermissionDenied("refused")
        return ResolveImageResponse(digest=TWO)

    swarm.control._operations.registry = SimpleNamespace(resolve=resolve)
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    (tmp_path / "config.json").write_text('{"auths": {"docker.io": {"username": "ann", "password": "secret"}}}')
    flota("service", "create", "-d", "--with-registry-auth", "--name", "web", "--replicas", "0", "web")
    (tmp_path / "config.json").write_text('{"credsStore": "uninstalled"}')
    done = flota("service", "update", "-d", "--image", "web:private", "web")
    assert (done.status, image_of(swarm, "web")) == (0, f"web:private@{TWO}")
    assert "continuing without a registry login" in done.err


def test_placement_platforms_come_from_the_image_unless_the_file_sets_one(
    swarm: Daemon, flota: Flota, registry: dict[str, str], tmp_path: Path
) -> None:
    amd, arm = Platform(os="linux", architecture="amd64"), Platform(os="linux", architecture="arm64")
    swarm.agent.platforms = [arm, arm]
    flota("service", "create", "-d", "--name", "web", "--replicas", "0", "web")
    assert list(swarm.cluster.service("web").spec.task.placement.platforms) == [arm]
    swarm.agent.platforms = [amd, arm]
    flota("service", "update", "-d", "--image", "web:2", "web")
    assert list(swarm.cluster.service("web").spec.task.placement.platforms) == [amd, arm]
    text = "services: {a: {image: web, deploy: {replicas: 0}}, b: {image: web, platform: linux/amd64}}"
    file = write(tmp_path, text)
    deploy(flota, file)
    assert list(swarm.cluster.service("shop_a").spec.task.placement.platforms) == [amd, arm]
    assert list(swarm.cluster.service("shop_b").spec.task.placement.platforms) == [amd], "what the file says counts"
    assert flota("stack", "diff", "-c", str(file), "shop").status == 0


@pytest.mark.parametrize("image", ["web:2", f"web@{ONE}"])
def test_a_digest_or_no_resolve_image_skips_resolution(
    swarm: Daemon, flota: Flota, registry: dict[str, str], image: str
) -> None:
    flag = [] if "@" in image else ["--no-resolve-image"]
    assert flota("service", "create", "-d", "--name", "web", "--replicas", "0", *flag, image).err == ""
    assert image_of(swarm, "web") == image
    assert swarm.agent.resolved == []


def test_a_locally_loaded_image_is_pinned_to_its_id(swarm: Daemon, flota: Flota, registry: dict[str, str]) -> None:
    swarm.agent.images = [Image(id=ONE, references=["web:2"])]
    assert flota("service", "create", "-d", "--name", "web", "--replicas", "0", "web:2").err == ""
    assert image_of(swarm, "web") == f"web:2@{ONE}"
    swarm.agent.images = [Image(id=ONE, references=["web:2"], digests=[f"web@{ONE}"])]
    flota("service", "update", "-d", "--image", "web:2", "web")
    assert image_of(swarm, "web") == f"web:2@{TWO}", "what was pulled may be newer there"


def test_an_unreachable_registry_causes_a_warning(swarm: Daemon, flota: Flota, registry: dict[str, str]) -> None:
    done = flota("service", "create", "-d", "--name", "web", "--replicas", "0", "nope:1")
    assert done.status == 0
    assert f"Warning: image nope:1 {WARNING}" in done.err
    assert "registry docker.io cannot be reached: no such host" in done.err
    assert image_of(swarm, "web") == "nope:1"


def deploy(flota: Flota, file: Path, *flags: str) -> str:
    done = flota("stack", "deploy", "-d", "-c", str(file), *flags, "shop")
    assert done.status == 0, done.err
    return done.err


def test_a_stack_is_pinned_according_to_resolve_image(
    swarm: Daemon, flota: Flota, registry: dict[str, str], tmp_path: Path
) -> None:
    file = write(tmp_path, "services: {a: {image: web, deploy: {replicas: 0}}, b: {image: web, deploy: {replicas: 0}}}")
    assert deploy(flota, file) == ""
    assert {image_of(swarm, name) for name in ("shop_a", "shop_b")} == {f"web:latest@{ONE}"}
    assert len(swarm.agent.resolved) == 1, "one image is asked for once"
    assert flota("stack", "diff", "-c", str(file), "shop").status == 0

    registry["web"] = TWO
    assert deploy(flota, file, "--resolve-image", "changed") == ""
    assert image_of(swarm, "shop_a") == f"web:latest@{ONE}"
    assert deploy(flota, file, "--resolve-image", "never") == ""
    assert image_of(swarm, "shop_a") == f"web:latest@{ONE}"
    assert flota("stack", "diff", "-c", str(file), "shop").status == 2
    assert deploy(flota, file) == ""
    assert image_of(swarm, "shop_a") == f"web:latest@{TWO}"


def test_an_exported_stack_shows_no_diff(swarm: Daemon, flota: Flota, registry: dict[str, str], tmp_path: Path) -> None:
    swarm.agent.platforms = [Platform(os="linux", architecture="amd64")]
    deploy(flota, write(tmp_path, "services: {a: {image: web, deploy: {replicas: 0}}}"))
    exported = write(tmp_path, flota("stack", "export", "shop").out)
    assert ONE in exported.read_text()
    done = flota("stack", "diff", "-c", str(exported), "shop")
    assert (done.status, done.out) == (0, "No changes: stack shop is what the files say.\n")


def test_the_pinned_digest_is_kept_if_the_registry_is_unreachable(
    swarm: Daemon, flota: Flota, registry: dict[str, str], tmp_path: Path
) -> None:
    file = write(tmp_path, "services: {a: {image: web, deploy: {replicas: 0}}}")
    deploy(flota, file)
    before = swarm.cluster.service("shop_a").meta.version.index
    registry.clear()
    done = flota("stack", "deploy", "-d", "-c", str(file), "shop")
    assert (done.status, "may not have the newest image of web" in done.err) == (1, True)
    assert "no such host" in done.err
    assert deploy(flota, file, "--resolve-image", "changed") == ""
    done = flota("service", "update", "-d", "--image", "web", "shop_a")
    assert (done.status, "nothing was changed" in done.err) == (1, True)
    assert swarm.cluster.service("shop_a").meta.version.index == before

    file = write(tmp_path, "services: {a: {image: web, command: new, deploy: {replicas: 0}}, b: {image: web}}")
    assert flota("stack", "deploy", "-d", "-c", str(file), "shop").status == 1
    assert swarm.cluster.service("shop_a").spec.task.container.args == ["new"]
    assert {image_of(swarm, name) for name in ("shop_a", "shop_b")} == {f"web:latest@{ONE}"}
    assert flota("service", "update", "-d", "--image", "web:2", "shop_a").status == 0, "its tasks pull another tag"


@pytest.mark.parametrize(
    ("anonymous", "with_login", "status"),
    [
        (NotFound, NotFound, 0),
        (PermissionDenied, NotFound, 0),
        (PermissionDenied, PermissionDenied, 1),
        (PermissionDenied, Unavailable, 1),
    ],
)
def test_a_deleted_tag_keeps_its_digest_and_is_no_failure(
    swarm, flota, registry, tmp_path, anonymous, with_login, status
):
    async def resolve(reference, auth):
        raise with_login("no")

    file = write(tmp_path, "services: {a: {image: web, deploy: {replicas: 0}}}")
    deploy(flota, file)
    registry.clear()
    swarm.agent.registry_error = anonymous
    swarm.control._operations.registry = SimpleNamespace(resolve=resolve)
    for command in (
        ("stack", "deploy", "-d", "-c", str(file), "shop"),
        ("service", "update", "-d", "--image=web", "shop_a"),
    ):
        done = flota(*command)
        assert (done.status, "could not be accessed" in done.err) == (status, True)
        assert image_of(swarm, "shop_a") == f"web:latest@{ONE}"


@pytest.mark.parametrize("is_built", [True, False])
def test_an_image_that_no_registry_has_resolved_deploys_without_one(swarm, flota, registry, tmp_path, is_built):
    registry.clear()
    swarm.agent.images = [Image(id=ONE, references=["web"])] * is_built
    file = write(tmp_path, "services: {a: {image: web, deploy: {replicas: 0}}}")
    deploy(flota, file)
    # The nodes still have the image, but no longer under its tag.
    swarm.agent.images = [Image(id=ONE, references=[f"web:latest@{ONE}"])] * is_built
    assert WARNING in deploy(flota, file)
    assert image_of(swarm, "shop_a") == (f"web:latest@{ONE}" if is_built else "web")
    assert flota("service", "update", "-d", "--image", "web", "shop_a").status == 0


def test_resolve_image_never_keeps_the_tags_of_new_services(
    swarm: Daemon, flota: Flota, registry: dict[str, str], tmp_path: Path
) -> None:
    file = write(tmp_path, "services: {a: {image: web, deploy: {replicas: 0}}}")
    deploy(flota, file, "--resolve-image", "never")
    assert image_of(swarm, "shop_a") == "web"
    assert swarm.agent.resolved == []


def test_a_change_from_python_pins_a_new_image_and_follows_a_moved_tag(swarm, flota, registry):
    def change(apply):
        async def run():
            async with connect(swarm.host) as session:
                await services.change(session, "web", apply)

        asyncio.run(run())
        return image_of(swarm, "web")

    flota("service", "create", "-d", "--name", "web", "--replicas", "0", "web")
    registry["web"] = TWO
    assert change(lambda spec: services.set_replicas(spec, 1)) == f"web:latest@{ONE}"
    assert change(lambda spec: setattr(spec.task.container, "image", "web")) == f"web:latest@{TWO}"
