"""`build:` of a service, as `stack deploy --build` reads it."""

from pathlib import Path

import pytest

from flota.stacks.errors import ComposeError
from flota.stacks.model import Stack
from flota.stacks.translation.builds import Build
from flota.stacks.translation.stack import translate
from tests.unit.stacks.helpers import project


def built(text: str, **options: object) -> Stack:
    return translate(project(text, name="shop", **options), "shop", building=True)


def test_a_service_with_build_uses_the_built_image() -> None:
    stack = built(
        "services: {web: {build: ./web}, db: {image: 'db:1', build: {context: ., dockerfile: D}}, x: {image: y}}"
    )
    assert [(one.service, one.names, one.context, one.dockerfile) for one in stack.builds] == [
        ("web", ("shop-web",), "/p/web", ""),
        ("db", ("db:1",), "/p", "D"),
    ]
    images = {spec.annotations.name: spec.task.container.image for spec in stack.services}
    assert images == {"shop_web": "shop-web", "shop_db": "db:1", "shop_x": "y"}
    assert stack.warnings == []


def test_every_build_key_is_translated(tmp_path: Path) -> None:
    (tmp_path / "token").write_text("t0k")
    (build,) = built(
        """
        services:
          web: &web
            image: app
            build:
              context: app
              dockerfile_inline: FROM x
              args: [A=1, HERE, NOT_HERE]
              labels: {l: 2}
              target: t
              tags: ["app:2"]
              platforms: [linux/amd64]
              secrets: [token, {source: token, target: other}]
              pull: true
              no_cache: "true"
              cache_from: [app]
              network: host
              ssh: [default, other=agent]
              extra_hosts: ["mirror:127.0.0.1", "six=::1"]
              shm_size: 1k
              ulimits: {nofile: {soft: 1, hard: 2}, core: 0}
              no_cache_filter: last
              entitlements: [network.host]
          again: *web
        secrets: {token: {file: token}}
        """,
        folder=str(tmp_path),
        environment={"HERE": "yes"},
    ).builds
    assert build == Build(
        service="web",
        names=("app", "app:2"),
        context=f"{tmp_path}/app",
        dockerfile="",
        inline="FROM x",
        target="t",
        platform="linux/amd64",
        architectures=("amd64",),
        pull=True,
        no_cache=True,
        arguments={"A": "1", "HERE": "yes"},
        labels={"l": "2"},
        secrets={"token": b"t0k", "other": b"t0k"},
        network="host",
        ssh_agents={"default": "", "other": f"{tmp_path}/agent"},
        no_cache_stages=("last",),
        hosts=("mirror:127.0.0.1", "six:::1"),
        ulimits=("nofile=1:2", "core=0:0"),
        shm_size_bytes=1024,
        services=("web", "again"),
    )


@pytest.mark.parametrize(
    ("build", "said"),
    [
        ("{context: ., privileged: true}", "build.privileged: builds have no privileged: leave it out"),
        ("{context: ., network: front}", "build.network: 'front' is not allowed; one of default, host, none"),
        ("https://example.com/a.tar.gz", "build.context: a folder is needed, or a Git repository"),
        ("{dockerfile: a, dockerfile_inline: b}", "cannot both be given"),
        ("{secrets: [nope]}", "secret 'nope' is not defined"),
        ("{additional_contexts: {a: 'service:nope'}}", "there is no service 'nope'"),
        ("{entitlements: [security.insecure]}", "builds have no entitlements"),
        ("{args: 5}", "build.args: "),
    ],
)
def test_unsupported_and_invalid_build_keys_are_refused_by_name(build: str, said: str) -> None:
    with pytest.raises(ComposeError, match=said):
        built(f"services: {{web: {{build: {build}}}}}")


def test_build_is_ignored_with_a_warning_unless_building() -> None:
    stack = translate(project("services: {web: {image: x, build: .}}"), "s")
    assert stack.builds == []
    assert stack.warnings == [
        "c.yml:1: build (web) is ignored: an existing image is run as it is; flota stack deploy --build builds it"
    ]


def test_load_names_built_images_on_request() -> None:
    loaded = project("services: {Web: {build: .}}", name="shop", building=True)
    assert loaded.tree["services"]["Web"]["image"] == "shop-web"


@pytest.mark.parametrize("keys", ["platforms: []", "dockerfile: ''", "provenance: '', sbom: ''"])
def test_empty_build_keys_mean_the_default(keys: str) -> None:
    text = "services: {{web: {{build: {{dockerfile_inline: FROM x, {}}}}}}}"
    assert built(text.format(keys)).builds == built(text.format("")).builds


def test_a_service_that_no_profile_enables_is_built_as_a_context_and_not_deployed() -> None:
    stack = built(
        """
        services:
          web: {build: {context: web, additional_contexts: {base: "service:base"}}}
          base: {profiles: [x], depends_on: [other], build: {context: base, additional_contexts: {os: "service:os"}}}
          os: {profiles: [x], build: os}
          other: {profiles: [x], build: other}
        """
    )
    assert [(one.names, one.context, one.service_contexts) for one in stack.builds] == [
        (("shop-web",), "/p/web", {"base": "base"}),
        (("shop-base",), "/p/base", {"os": "os"}),
        (("shop-os",), "/p/os", {}),
    ]
    assert [spec.annotations.name for spec in stack.services] == ["shop_web"]
