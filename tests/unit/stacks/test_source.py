"""A revision's stored source has no secret values. Editing it gives the same result as editing the original file."""

from pathlib import Path

import pytest

from flota.cli.stack.project import load_stack
from flota.stacks.editing import Deployed, read_edited, variables_of
from flota.stacks.errors import ComposeError
from flota.stacks.model import Stack, StackState
from flota.stacks.source import HIDDEN
from flota.v1.objects_pb2 import Config, Secret, Service
from flota.v1.stack_pb2 import StackRevision

WEB = "services: {web: {image: 'web:1'}}  # the front\n"
SHOP = """# The shop.
services:
  web:
    image: web:${TAG:-1}
    env_file: [web.env]
    environment:
      - URL=db://app:${PASSWORD}@db
      - REGION
      - LEVEL=${LEVEL:-info}
    volumes: [./site:/site]
    secrets: [key, token, inline]
    configs: [page]
    deploy: {replicas: 2}
  debug: {image: "debug:1", profiles: [debug]}
  seed: {image: "seed:${TAG}", profiles: [seed]}
secrets:
  key: {file: key}
  token: {environment: TOKEN}
  inline: {content: marked-inline}
configs:
  page: {content: "version ${TAG}"}
"""


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("LEVEL", raising=False)
    for name, value in {"TAG": "7", "TOKEN": "marked-token", "REGION": "marked-region"}.items():
        monkeypatch.setenv(name, value)
    for name, text in {".env": "PASSWORD='marked-$dotenv'", "web.env": "KEY=marked-file", "key": "marked-key"}.items():
        Path(name).write_text(text)


def loaded(*texts: str) -> Stack:
    for index, text in enumerate(texts):
        Path(f"{index}.yml").write_text(text)
    return load_stack([f"{index}.yml" for index in range(len(texts))], (), ["debug"], "shop")


def deployed(stack: Stack) -> Deployed:
    services = {spec.annotations.name: Service(spec=spec) for spec in stack.services}
    secrets = {spec.annotations.name: Secret(spec=spec) for spec in stack.secrets}
    configs = {spec.annotations.name: Config(spec=spec) for spec in stack.configs}
    return Deployed(stack.source, StackRevision(services=stack.services), StackState(services, {}, secrets, configs))


def test_the_source_has_no_values_of_variables_files_or_secrets() -> None:
    source = loaded(SHOP).source
    assert source.text == SHOP.replace("marked-inline", f'"{HIDDEN}"')
    assert b"marked" not in source.SerializeToString()
    assert source.variables == ["PASSWORD", "TAG"]


@pytest.mark.parametrize(
    "secrets",
    [
        "secrets:\n  a:\n    content: |\n      mark\n      # mark\n\n  b: {content: 'mark'}\n",
        'secrets:\n  a:\n    content: "mark\n      mark"\n',
        "x-key: &key mark\nsecrets: {a: {content: *key}, b: {content: *key}}\n",
        "x-key: &key {content: mark}\nsecrets: {a: {<<: [*key], content: mark2}}\n",
        "x-all: &all {secrets: {a: {content: !!str mark}}}\n<<: *all\n",
        "secrets: {a: {content: '${UNSET:-mark}'}}\n",
        'secrets: {a: {"\\x63ontent": mark}}\n',
        "secrets: {a: {content: mark}}\n---\nsecrets: {a: !override {environment: TOKEN}}\n",
        "# é😀\r\nsecrets:\r\n  a: {content: mark}\r\n",
    ],
)
def test_inline_content_is_hidden_however_it_is_written(secrets: str) -> None:
    for stack in (loaded(WEB + secrets), loaded(WEB, secrets)):
        text = stack.source.text
        assert ("mark" in text, "# the front" in text) == (False, True)
        assert read_edited("shop", text, deployed(stack)).secrets == []


@pytest.mark.parametrize(
    "source", ["content: marked", "content: '${TOKEN}'", "file: 'key${TAG}'", "environment: TOKEN"]
)
def test_an_edit_does_not_need_the_source_of_a_generated_secret(source: str) -> None:
    both = loaded(f"{WEB}secrets: {{a: {{x-generate: true, {source}}}}}")
    overridden = loaded(WEB + "secrets: {a: {x-generate: true}}", f"secrets: {{a: {{{source}}}}}")
    for stack in (both, overridden):
        assert read_edited("shop", stack.source.text, deployed(stack)).secrets == stack.secrets
    with pytest.raises(ComposeError):
        read_edited("shop", both.source.text.replace("x-generate: true", "x-generate: false"), deployed(both))


def test_the_content_of_a_secret_that_a_later_file_removes_is_hidden() -> None:
    assert "mark" not in loaded(WEB + "secrets: {a: {content: mark}}", "secrets: !reset {}").source.text


def test_no_source_is_kept_if_it_could_reveal_a_secret() -> None:
    assert loaded(f"{SHOP}# the key is marked-key\n").source is None
    assert loaded(SHOP + "#" * (256 << 10)).source is None


def test_editing_the_source_gives_the_same_services_as_editing_the_original_file() -> None:
    def edit(text: str) -> str:
        return text.replace("replicas: 2", "replicas: 3").replace(":-info", ":-debug").replace("./site", "./new")

    first = loaded(SHOP, "services: {web: {environment: {MORE: '${TAG}'}}}")
    edited = read_edited("shop", edit(first.source.text), deployed(first))
    assert edited.services == loaded(edit(SHOP), "services: {web: {environment: {MORE: '${TAG}'}}}").services
    assert (edited.secrets, edited.configs, edited.warnings) == ([], [], [])
    assert (edited.source.text, edited.source.variables) == (edit(first.source.text), first.source.variables)


@pytest.mark.parametrize(
    ("old", "new", "error"),
    [
        ("web:${TAG:-1}", "other:${TAG:-1}", "compose.yml:4: services.web.image: .* the variable TAG"),
        ("@db", "@other", "compose.yml:7: .* the variable PASSWORD"),
        ("replicas: 2", "replicas: '${TAG:-1}'", "the variable TAG"),
        ("- REGION", "- ZONE", "compose.yml:8: the variable ZONE has no value here"),
        ("- REGION", "- A=${NEW}${OTHER}", "the variable OTHER has no value here: write the value"),
        ("- REGION", "- A=$NEW", "compose.yml:8: the variable NEW has no value here"),
        ("[web.env]", "[{path: absent.env, required: false}]", "cannot read .*absent.env"),
        (", profiles: [seed]", "", "services.seed.image: .* the variable TAG"),
        ("configs: [page]", "post_start: [{command: a, environment: [REGION]}]", "REGION has no value here"),
        ("./site", "~/site", "a folder that is unknown here"),
        ("{file: key}", "{file: web.env}", "cannot read .*web.env"),
        ("inline: {", "inline: {name: other, ", "the hidden content of a secret"),
        ("version ${TAG}", "release ${TAG}", "the variable TAG"),
    ],
)
def test_an_edit_that_needs_a_missing_value_is_refused(old: str, new: str, error: str) -> None:
    first = loaded(SHOP)
    with pytest.raises(ComposeError, match=error):
        read_edited("shop", first.source.text.replace(old, new), deployed(first))


def test_a_changed_tag_with_the_old_digest_is_refused() -> None:
    first = loaded(WEB.replace("web:1", f"web:1@sha256:{'1' * 64}"))
    with pytest.raises(ComposeError, match="web:2 still has the digest of web:1"):
        read_edited("shop", first.source.text.replace("web:1", "web:2"), deployed(first))


@pytest.mark.parametrize("tag", ["", ":1"])
def test_a_digest_is_kept_only_if_flota_resolved_it(tag: str) -> None:
    digest, plain = f"@sha256:{'1' * 64}", WEB.replace("web:1", f"web{tag}")
    resolved, pinned = loaded(plain), loaded(WEB.replace("web:1", f"web{tag}{digest}"))
    resolved.services[0].task.container.image = image = f"web{tag or ':latest'}{digest}"
    assert read_edited("shop", plain, deployed(resolved)).services[0].task.container.image == image
    assert "@" not in read_edited("shop", plain, deployed(pinned)).services[0].task.container.image


@pytest.mark.parametrize(
    "texts",
    [
        ["services: {a: {image: a, environment: [A=1]}}", "services: {a: {environment: !override [B=$TAG]}}"],
        ["services: {a: {image: a, environment: [A=1]}}", "services: {a: {environment: !reset []}}"],
        ["services: {a: {image: a, env_file: web.env}}", "services: {a: {environment: {KEY: own}}}"],
        ["services: {a: {image: 'a:$TAG', env_file: web.env}, b: {extends: a, environment: [B=1]}}"],
        ["services: {a: {image: a, environment: &e {A: '1'}, env_file: web.env}, b: {image: b, environment: *e}}"],
        ["services: {a: {image: a}, b: {image: 'b:$TAG'}}", "services: {b: {profiles: [other]}}"],
        [
            """services: {a: {image: a, secrets: [s], environment: ['URL=db://{{secret "s" | urlencode}}@$TAG']}}""",
            "secrets: {s: {x-generate: true}}",
        ],
    ],
)
def test_an_unchanged_text_gives_the_same_stack(texts: list[str]) -> None:
    first = loaded(*texts)
    edited = read_edited("shop", first.source.text, deployed(first))
    assert (edited.services, edited.secrets) == (first.services, first.secrets)


def test_a_built_image_stays_and_a_changed_build_is_refused() -> None:
    Path("0.yml").write_text(text := "services: {web: {build: {context: ., args: {A: '${TAG}'}}}}\n")
    first = load_stack(["0.yml"], (), (), "shop", building=True)
    first.services[0].task.container.image = image = f"shop-web:latest@sha256:{'1' * 64}"
    assert read_edited("shop", text, deployed(first)).services[0].task.container.image == image
    with pytest.raises(ComposeError, match="no image is built here"):
        read_edited("shop", text.replace("A:", "B:"), deployed(first))


def test_an_edit_with_given_variables_equals_a_deploy_with_them(monkeypatch: pytest.MonkeyPatch) -> None:
    first, given = loaded(SHOP), {"TAG": "8", "PASSWORD": "new $one", "REGION": "west", "TOKEN": "new-token"}
    assert variables_of(first.source.text) == ["LEVEL", "PASSWORD", "REGION", "TAG", "TOKEN"]
    edited = read_edited("shop", first.source.text, deployed(first), given)
    for name, value in given.items():
        monkeypatch.setenv(name, value)
    assert edited.services == loaded(SHOP).services
    assert [spec.data for spec in (*edited.secrets, *edited.configs)] == [b"new-token", b"version 8"]
    assert edited.source == first.source


def test_a_deployed_value_is_not_kept_in_place_of_a_given_variable() -> None:
    first = loaded("services: {web: {image: web, environment: {URL: '${PASSWORD}@${REGION}'}}}")
    with pytest.raises(ComposeError, match="deployed with the variable REGION"):
        read_edited("shop", first.source.text, deployed(first), {"PASSWORD": "new"})


@pytest.mark.parametrize("variable", ["NEW", "TAG"])
def test_an_edit_needs_no_variable_of_a_build(variable: str) -> None:
    former = Deployed(loaded("services: {web: {image: 'web:${TAG}'}}").source)
    text = f"services: {{app: {{image: app, build: {{args: [A=${variable}]}}, user: USER}}}}"
    assert not read_edited("shop", text, former).unapplied
    with pytest.raises(ComposeError, match=f"the variable {variable}"):
        read_edited("shop", text.replace("USER", f"${variable}"), former)


def test_an_edit_keeps_a_variable_unset() -> None:
    Path("web.env").write_text("IN_FILE")
    first = loaded("services: {web: {image: web, environment: [INLINE], env_file: web.env}}")
    former = Deployed(first.source, StackRevision(services=first.services))
    assert read_edited("shop", first.source.text, former).services == first.services
    assert "INLINE" in first.services[0].task.container.env


def test_a_hook_gets_a_given_variable() -> None:
    text = "services: {web: {image: web, post_start: [{command: a, environment: [ZONE]}]}}"
    assert variables_of(text) == ["ZONE"]
    assert "ZONE=b" in str(read_edited("shop", text, Deployed(), {"ZONE": "b"}).services[0])
