"""A followed stack behind a real sshd and a private registry, and the isolation of an operator's builds."""

import base64
import json
import subprocess
from pathlib import Path

import pytest
from playwright.sync_api import expect

from flota.lab import busybox
from tests.cluster.backups.servers import sshd
from tests.cluster.dashboard.scene import chromium, dashboard, visit
from tests.cluster.git_sync.shop import Shop
from tests.cluster.images.registry import PASSWORD, USER, Registry
from tests.cluster.swarm import LabSwarm
from tests.unit.worker.images.making import MadeImage, tar

pytestmark = [pytest.mark.timeout(600), pytest.mark.needs("git"), pytest.mark.slow]
QUICK = "init: true, command: sleep 1000, deploy: {update_config: {monitor: 500ms}}"


@pytest.mark.needs("ssh", "sshd")
def test_ssh_and_a_private_registry(make_lab, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("CONTAINERS_REGISTRIES_CONF", str(tmp_path / "registries.conf"))
    lab = make_lab(1, 1)
    registry = Registry(tmp_path / "registry", auth=True, host=lab.plan.host_address)
    (tmp_path / "registries.conf").write_text(f'[[registry]]\nlocation = "{registry.address}"\ninsecure = true\n')
    registry.start()
    try:
        with LabSwarm(lab) as swarm, sshd(lab.nodes["w1"], tmp_path):
            shop, image = Shop(swarm, tmp_path), f"{registry.address}/web:1"
            digest = registry.push(MadeImage([busybox._layer(busybox.executable())], compression="gzip"), "web:1")
            build = "{context: app, pull: true}"
            compose = f'services: {{web: {{image: "{image}", {QUICK}}}, built: {{build: {build}, {QUICK}}}}}'
            first = shop.repository.commit({"compose.yml": compose, "app/Dockerfile": f"FROM {image}\nENV A=1\n"})
            logins = {"auths": {registry.address: {"auth": base64.b64encode(f"{USER}:{PASSWORD}".encode()).decode()}}}
            shop.as_operator("secret", "create", "shop_logins", "-", input=json.dumps(logins))
            shop.as_operator("secret", "create", "shop_key", "-", input=(tmp_path / "user").read_text().strip())
            shop.as_operator("secret", "create", "shop_wrong", str(tmp_path / "host"))
            server = lab.nodes["w1"].address

            def follow(*flags: str) -> subprocess.CompletedProcess:
                url = f"ssh://root@{server}:2222{shop.repository.folder}"
                return shop.as_operator("stack", "follow", "shop", "--git", url, *flags)

            assert "Permission denied" in follow("--git-secret", "shop_wrong").stderr
            done = follow("--git-secret", "shop_key", "--registry-secret", "shop_logins")
            assert (done.stderr, done.stdout.splitlines()[-1]) == ("", f"Stack shop runs commit {first}")
            assert swarm.tasks("shop_web")[0].spec.container.image == f"{image}@{digest}"
            assert (tmp_path / "host.pub").read_text().split()[1] in shop.stack().spec.known_hosts

            layers = [busybox._layer(busybox.executable()), tar([("patched", b"yes")])]
            registry.push(MadeImage(layers, compression="gzip"), "web:1")
            shop.flota("stack", "sync", "shop")
            assert shop.flota("exec", "shop_built", "cat", "/patched") == "yes"

            (tmp_path / "known").write_text(f"[{server}]:2222 {(tmp_path / 'user.pub').read_text()}")
            refused = follow("--git-secret", "shop_key", "--known-hosts", str(tmp_path / "known"))
            assert "key is not the known one" in refused.stderr
            assert not list(lab.nodes["m1"].run_directory.glob("flota/checkouts/*"))
    finally:
        registry.stop()


def test_an_operators_build_is_isolated_from_the_node_and_other_builds(make_lab, tmp_path: Path) -> None:
    with LabSwarm(make_lab(1, 1)) as swarm:
        shop = Shop(swarm, tmp_path)
        cached = "FROM busybox:latest\nRUN --mount=type=cache,target=/c "
        secret = "RUN --mount=type=secret,id=a cat /run/secrets/a >/seen || true\n"
        (tmp_path / "canary").write_text("canary")
        for steps in (f"{cached}echo canary >/c/file\n", f"FROM busybox:latest\n{secret}"):
            (tmp_path / "other").mkdir(exist_ok=True)
            (tmp_path / "other/Dockerfile").write_text(steps)
            shop.flota("image", "build", "--secret", f"id=a,src={tmp_path / 'canary'}", str(tmp_path / "other"))

        build = "{context: app, secrets: [a]}"
        compose = f"services: {{built: {{build: {build}, {QUICK}}}}}\nsecrets: {{a: {{file: own}}}}"
        steps = f"FROM busybox:latest\n{secret}RUN --mount=type=cache,target=/c cat /c/file >>/seen || true\n"
        first = shop.repository.commit({"compose.yml": compose, "own": "own", "app/Dockerfile": steps})
        assert shop.as_operator("stack", "follow", "shop", "--git", shop.url).stderr == ""
        assert shop.flota("exec", "shop_built", "cat", "/seen") == "own"
        on_build = "FROM busybox:latest AS base\nONBUILD RUN --network=host true\nFROM base"
        for step in ("RUN --network=host true", on_build, f"ADD {shop.url} /copy", f"ADD http{shop.url[3:]} /copy"):
            failure = shop.fails(shop.push({"app/Dockerfile": f"FROM busybox:latest\n{step}\n"}))
            assert "needs the role admin" in failure

        failing = "FROM busybox:latest\nRUN --mount=type=secret,id=a echo no $((6*7)) $(cat /run/secrets/a); false\n"
        last = shop.push({"own": "sesame", "app/Dockerfile": failing})
        assert "exit status 1" in shop.fails(last)
        assert "  no 42 ***\n" in shop.as_operator("stack", "sync", "shop").stderr

        with dashboard(swarm.lab.nodes["m1"].host) as link, chromium() as browser:
            page = visit(browser, link)
            page.goto("/stacks/shop")
            expect(page.locator("dl.facts")).to_contain_text(first)
            expect(page.locator("dl.facts .problem-text")).to_contain_text("exit status 1")
            expect(page.locator("dl.facts pre")).to_contain_text("no 42 ***")
            assert not page.errors
