"""The user's registry credentials are read from Docker's configuration and sent only on request."""

import base64
import errno
import json
import os
from pathlib import Path
from typing import Any

import pytest

from flota.client.errors import ClientError
from flota.client.images.registry_auth import credentials_for, registry_of, store
from flota.terminal.session import warn
from tests.unit.cli.conftest import Flota
from tests.unit.cli.daemon import Daemon


@pytest.fixture
def config(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    folder = tmp_path / "docker"
    folder.mkdir()
    monkeypatch.setenv("DOCKER_CONFIG", str(folder))
    return folder / "config.json"


def read(auth: str) -> dict[str, Any]:
    decoded: dict[str, Any] = json.loads(base64.urlsafe_b64decode(auth))
    return decoded


def basic(user: str, password: str) -> dict[str, str]:
    return {"auth": base64.b64encode(f"{user}:{password}".encode()).decode()}


@pytest.mark.parametrize(
    ("image", "registry"),
    [
        ("busybox", "https://index.docker.io/v1/"),
        ("team/app:1", "https://index.docker.io/v1/"),
        ("localhost/app", "localhost"),
        ("reg.example.com/app", "reg.example.com"),
        ("reg:5000/team/app@sha256:00", "reg:5000"),
    ],
)
def test_the_registry_is_the_first_component_if_it_looks_like_a_host(image: str, registry: str) -> None:
    assert registry_of(image) == registry


def test_stored_credentials(config: Path) -> None:
    auths = {"reg:5000": basic("me", "pass:word"), "https://tok.example.com": {"identitytoken": "t"}, "empty:1": {}}
    config.write_text(json.dumps({"auths": auths}))
    assert read(credentials_for("reg:5000/app")) == {
        "username": "me", "password": "pass:word", "serveraddress": "reg:5000",
    }  # fmt: skip
    assert read(credentials_for("tok.example.com/app"))["identitytoken"] == "t"
    assert credentials_for("empty:1/app") == credentials_for("other:1/app") == ""


@pytest.mark.parametrize(
    ("key", "image"),
    [
        ("https://reg.example.com/v1/", "reg.example.com/app"),
        ("http://reg.example.com:5000/", "reg.example.com:5000/app"),
        ("docker.io", "busybox"),
        ("index.docker.io/v1/", "team/app"),
    ],
)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_legacy_and_third_party_credential_formats_are_read(config: Path, key: str, image: str, encoding: str) -> None:
    for entry in (basic("me", "secret"), {"username": "me", "password": "secret"}):
        config.write_text(json.dumps({"auths": {"other.example.com": None, key: entry}}), encoding)
        found = read(credentials_for(image))
        assert (found["username"], found["password"]) == ("me", "secret")
    assert not credentials_for("example.com/app")


def test_credential_helpers(config: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    helper = config.parent / "docker-credential-mine"
    helper.write_text(
        '#!/bin/sh\nread registry\ncase "$registry" in\n'
        'good:1) echo \'{"Username": "me", "Secret": "s"}\';;\n'
        'token:1) echo \'{"Username": "<token>", "Secret": "t"}\';;\n'
        "odd:1) echo hello;;\n"
        "*) echo 'credentials not found'; exit 1;;\nesac\n"
    )
    helper.chmod(0o755)
    monkeypatch.setenv("PATH", f"{config.parent}:{os.environ['PATH']}")
    config.write_text(json.dumps({"credsStore": "mine"}))
    assert read(credentials_for("good:1/app"))["password"] == "s"
    assert read(credentials_for("token:1/app"))["identitytoken"] == "t"
    assert credentials_for("other:1/app") == ""
    with pytest.raises(ClientError, match=r"^credential helper docker-credential-mine: its answer is not JSON$"):
        credentials_for("odd:1/app")
    # Docker's client ignores `auths` when a helper is configured, so that entry may be stale.
    config.write_text(json.dumps({"credsStore": "mine", "auths": {"good:1": basic("me", "old")}}))
    assert read(credentials_for("good:1/app"))["password"] == "s"
    config.write_text(json.dumps({"credsStore": "elsewhere", "auths": {"good:1": basic("me", "copied")}}))
    assert read(credentials_for("good:1/app"))["password"] == "copied"
    config.write_text(json.dumps({"credHelpers": {"good:1": "nope"}}))
    with pytest.raises(ClientError, match=r"^credential helper docker-credential-nope: "):
        credentials_for("good:1/app")


HUB = ("docker.io", "index.docker.io", "registry-1.docker.io", "registry.hub.docker.com")


@pytest.mark.parametrize("key", [*HUB, "https://index.docker.io/v1/"])
def test_every_name_of_docker_hub_finds_the_login(config: Path, monkeypatch: pytest.MonkeyPatch, key: str) -> None:
    helper = config.parent / "docker-credential-mine"
    # Some helpers answer with empty fields for a server that they do not have.
    helper.write_text(
        f"""#!/bin/sh\nread name\n[ "$name" = {key} ] && user=me\necho '{{"username": "'$user'", "secret": "s"}}'\n"""
    )
    helper.chmod(0o755)
    monkeypatch.setenv("PATH", f"{config.parent}:{os.environ['PATH']}")
    for content in (
        {"Auths": {key: {"Username": "me", "PASSWORD": "s", "auth": None}}, "credHelpers": None},
        {"auths": {key: {}}, "CredsStore": "mine"},
        {"credhelpers": {key: "mine"}},
    ):
        config.write_text(json.dumps(content))
        for image in ("team/app", *(f"{host}/team/app" for host in HUB)):
            assert read(credentials_for(image))["password"] == "s"
        assert credentials_for("docker.io.example.com/team/app") == ""


def test_docker_auth_config_takes_precedence_over_the_file(
    config: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    config.write_text(json.dumps({"auths": {"reg:5000": basic("me", "mine"), "other:1": basic("me", "other")}}))
    monkeypatch.setenv("DOCKER_AUTH_CONFIG", json.dumps({"auths": {"https://reg:5000": basic("ci", "job")}}))
    assert read(credentials_for("reg:5000/app"))["username"] == "ci"
    assert read(credentials_for("other:1/app"))["username"] == "me"
    assert capsys.readouterr().err == ""
    for broken in ("{", "[]", '{"auths": 5}'):
        monkeypatch.setenv("DOCKER_AUTH_CONFIG", broken)
        assert read(credentials_for("reg:5000/app", warn))["username"] == "me"
        assert capsys.readouterr().err.startswith("Warning: DOCKER_AUTH_CONFIG is ignored: ")


def test_a_missing_file_means_no_credentials_and_a_corrupt_file_is_an_error(config: Path) -> None:
    assert credentials_for("reg:5000/app") == ""
    for broken in ("{", "[]", '{"auths": {"reg:5000": {"auth": "abc"}}}', '{"auths": {"reg:5000": "x"}}'):
        config.write_text(broken)
        with pytest.raises(ClientError, match=f"^cannot read {config}: "):
            credentials_for("reg:5000/app")


def test_credentials_are_sent_only_with_the_with_registry_auth_flag(swarm: Daemon, flota: Flota, config: Path) -> None:
    config.write_text(json.dumps({"auths": {"reg:5000": basic("me", "x")}}))
    for name, flags in (("without", []), ("with", ["--with-registry-auth"])):
        assert flota("service", "create", "-d", "--name", name, *flags, "reg:5000/app").status == 0
    sent = {service.spec.annotations.name: service.spec.task.container.registry_auth
            for service in swarm.cluster.store.services}  # fmt: skip
    assert sent["without"] == ""
    assert read(sent["with"])["username"] == "me"
    flota("service", "update", "-d", "--env-add", "A=1", "with")
    assert swarm.cluster.service("with").spec.task.container.registry_auth == sent["with"]
    assert sent["with"] not in flota("service", "inspect", "with").out


def test_login_writes_through_a_link_to_another_file_system(
    config: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def replace(source: Path, target: Path) -> None:
        if source.parent != target.parent:
            raise OSError(errno.EXDEV, "Invalid cross-device link")
        source.rename(target)

    config.symlink_to(tmp_path / "linked.json")
    monkeypatch.setattr(Path, "replace", replace)
    store("registry.example", "ann", "pw")
    assert config.is_symlink()
    assert json.loads(config.read_text()) == {"auths": {"registry.example": basic("ann", "pw")}}


def test_a_failed_write_leaves_no_credentials_behind(config: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def replace(source: Path, target: Path) -> None:
        raise OSError(errno.EBUSY, "Device or resource busy")

    monkeypatch.setattr(Path, "replace", replace)
    with pytest.raises(ClientError, match="cannot write"):
        store("registry.example", "ann", "pw")
    assert list(config.parent.iterdir()) == []
