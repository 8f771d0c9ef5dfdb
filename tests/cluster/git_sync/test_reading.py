"""How the leader reads a commit, with the real git client, loopback servers and files encrypted by the real SOPS."""

import asyncio
import json
import os
import shutil
from pathlib import Path

import pyrage
import pytest
from ruamel.yaml import YAML

from flota.checkout.reading import read_commit
from flota.stacks.sops import decrypted
from flota.v1.following_pb2 import FollowSpec, ReadCommitRequest
from tests.cluster.git_sync.encrypting import KEY, encrypted
from tests.cluster.git_sync.repository import Repository

pytestmark = pytest.mark.needs("git")
POINTER = f"version https://git-lfs.github.com/spec/v1\noid sha256:{'0' * 64}\nsize 9\n"
WEB = "services: {web: {image: busybox, %s}}\n"


@pytest.fixture
def read(tmp_path: Path, git_url: str):
    """A function that commits files and reads the commit over HTTP from a server that requires a login."""

    def commit_and_read(files, login=b"ci:token\n", submodule="", secret=b"", later=None, accepted=None, **fields):
        repository = Repository(tmp_path / "shop")
        repository.commit(files)
        if submodule:
            repository.git("update-index", "--add", "--cacheinfo", f"160000,{'1' * 40},{submodule}")
            repository.git("commit", "--quiet", "--message=submodule")
        spec = FollowSpec(url=git_url, branch="main", **{"paths": ["compose.yml"]} | fields)
        request = ReadCommitRequest(name="shop", spec=spec, git_credentials=login, age_identities=str(KEY).encode())
        request.checks_variables, request.variables_file = True, secret
        if accepted is not None:
            request.accepted_variables_file = accepted
        if later:
            request.commit = repository.git("rev-parse", "HEAD").strip()
            repository.commit(later)
        for field in ("folder", "private_folder"):
            (tmp_path / field).mkdir()
            setattr(request, field, str(tmp_path / field))
        return asyncio.run(read_commit(request))

    return commit_and_read


@pytest.mark.parametrize(
    ("files", "why"),
    [
        ({"compose.yml": ""}, "compose.yml"),
        ({"compose.yml": "services: {}"}, "services"),
        ({"other.yml": WEB % ""}, "compose.yml: cannot read it"),
        ({"compose.yml": Path("/etc/hostname")}, "leads out of the repository"),
        ({"compose.yml": WEB % "env_file: ../git/config"}, "leads out of the repository"),
        ({"compose.yml": WEB % "env_file: up/etc/os-release", "up": Path("/")}, "leads out of the repository"),
        ({"compose.yml": WEB % "", ".env": Path("/etc/os-release")}, "leads out of the repository"),
        ({"compose.yml": "include: [/etc/hostname]"}, "leads out of the repository"),
        ({"compose.yml": WEB % "build: 'git://127.0.0.1:1/a.git'"}, "only folders of its own repository"),
        ({"compose.yml": WEB % "build: /etc"}, "leads out of the repository"),
        ({"compose.yml": WEB % "build: .", ".dockerignore": Path("/etc/passwd")}, "leads out of the repository"),
        ({"compose.yml": WEB % "build: {context: ., network: host}"}, "needs the role admin"),
        ({"compose.yml": WEB % "env_file: [{path: ../none, required: false}]"}, "leads out of the repository"),
        ({"compose.yml": WEB % "", ".env": Path("../none")}, "leads out of the repository"),
        ({"compose.yml": WEB % "volumes: ['~/html:/html']"}, "mounts ~/html, which no node has"),
        ({"compose.yml": WEB % "volumes: ['../git:/a']"}, "leads out of the repository"),
        ({"compose.yml": WEB % "volumes: ['./a:/a']", "a": Path("../git")}, "leads out of the repository"),
        ({"compose.yml": WEB % "volumes: ['./a:/a']", "a/b": POINTER, "a/c": ""}, "a/b is in Git LFS"),
        ({"compose.yml": WEB % "" + "configs: {a: {file: a}}", "a": POINTER}, "a is in Git LFS"),
        ({"compose.yml": WEB % "env_file: .env"}, "--env-secret"),
        ({"compose.yml": WEB % "env_file: .env.dev"}, "commit it, encrypted with SOPS"),
        ({"compose.yml": WEB % "secrets: [a]" + "secrets: {a: {environment: PATH}}"}, "PATH is not set"),
        ({"compose.yml": "\n" + WEB % "user: $WHO"}, "compose.yml:2: the variable WHO is not set"),
        ({"compose.yml": WEB % "env_file: a.env", "a.env": "\n\nA=$B"}, "a.env:3: the variable B is not set"),
        ({"compose.yml": WEB % "user: $A", ".env": "A=$B"}, ".env:1: the variable B is not set"),
        ({"compose.yml": "include: [a/b.yml]", "a/b.yml": WEB % "user: $WHO"}, "a/b.yml:1: the variable WHO"),
    ],
)
def test_an_invalid_or_unsafe_commit_is_refused(read, files, why):
    answer = read(files)
    assert (why in answer.error, answer.may_pass, answer.HasField("stack")) == (True, False, False), answer.error


@pytest.mark.parametrize("key", ["env_file: first", "build: {context: ., dockerfile: first}", "build: first"])
def test_a_symlink_loop_cannot_escape_the_repository(read, tmp_path: Path, key):
    (tmp_path / "canary").write_text("CANARY=sings\n")
    links = {"first": Path("loop/../second"), "loop": Path("loop"), "second": tmp_path / "canary"}
    answer = read({"compose.yml": WEB % key, **links})
    assert ("too many levels" in answer.error, "sings" in str(answer)) == (True, False), answer


def test_links_and_includes_within_the_repository_are_followed(read):
    files = {
        "compose.yml": "include: [part/web.yml]",
        "part/web.yml": WEB % "env_file: link",
        "part/link": Path("../v"),
    }
    assert read({**files, "v": "A=1\n"}).stack.services[0].task.container.env == ["A=1"]


@pytest.mark.parametrize(
    "key", ["env_file: [{path: lib/env, required: false}]", "build: lib", "volumes: [./lib:/a]", "volumes: [.:/a]"]
)
def test_a_commit_that_needs_a_submodule_is_refused(read, key):
    assert "not fetched" in read({"compose.yml": WEB % key, "Dockerfile": "FROM scratch"}, submodule="lib").error


@pytest.mark.parametrize(("used", "is_warned"), [("key", True), ("plain", False)])
def test_a_file_of_git_crypt_gets_a_warning_if_the_stack_uses_it(read, used, is_warned):
    files = {".gitattributes": "key filter=git-crypt\n", "key": "\0GITCRYPT\0" + "x" * 2000, "plain": "x"}
    answer = read({"compose.yml": WEB % "secrets: [a]" + f"secrets: {{a: {{file: {used}}}}}", **files})
    assert (answer.error, any("ciphertext ('key')" in text for text in answer.stack.warnings)) == ("", is_warned)


def test_a_wrong_login_is_a_retryable_error(read):
    answer = read({"compose.yml": WEB % ""}, login=b"wrong")
    assert (answer.may_pass, answer.commit, "403" in answer.error) == (True, "", True)


@pytest.mark.needs("sops")
def test_an_error_quotes_nothing_that_was_encrypted(read, tmp_path: Path):
    answer = read({"compose.yml": WEB % "", ".env": encrypted(tmp_path, ".env", "A='a'sesame\n")})
    assert (answer.error.startswith(".env:1: "), "sesame" in answer.error) == (True, False), answer.error


@pytest.mark.needs("sops")
def test_files_of_sops_are_decrypted_before_they_are_parsed(read, tmp_path: Path):
    compose = WEB % "secrets: [key], environment: {A: '${A}', B: 'no'}" + "secrets: {key: {file: key.pem}}"
    plain = {"compose.yml": compose, ".env": "# why\nA=a=b\n", "key.pem": "line\nñ"}
    stack = read({name: encrypted(tmp_path, name, text) for name, text in plain.items()}).stack
    assert stack.services[0].task.container.env == ['A={{secret "env.A"}}', 'B={{secret "env.B"}}']
    assert [one.data.decode() for one in stack.secrets] == ["a=b\n", "no\n", "line\nñ"]


@pytest.mark.needs("sops")
@pytest.mark.parametrize("name", ["a.yaml", "a.json"])
@pytest.mark.parametrize(
    "flags", [(), ("--encrypted-regex", "^b$"), ("--encrypted-regex", "^b$", "--mac-only-encrypted")]
)
def test_values_round_trip_and_a_modified_file_or_wrong_key_is_refused(tmp_path: Path, name, flags):
    values = {"z": [1, 2.5, True, None, "", "22:22"], "b": {"c": ["x\ny", {"d": False, "e": 7}]}, "f_unencrypted": "g"}
    (tmp_path / ".sops.yaml").write_text(
        f"creation_rules: [{{mac_only_encrypted: {len(flags) == 3}}}]".replace("True", "true")
    )
    data = encrypted(tmp_path, name, json.dumps(values), *flags[:2]).encode()
    assert YAML(typ="safe").load(decrypted(data, name, str(KEY).encode()).replace(b"\t", b" ")) == values
    with pytest.raises(ValueError, match="not encrypted for a key"):
        decrypted(data, name, str(pyrage.x25519.Identity.generate()).encode())
    with pytest.raises(ValueError, match="changed after"):
        decrypted(data.replace(b" c:", b" k:").replace(b'"c":', b'"k":'), name, str(KEY).encode())


@pytest.mark.parametrize("origin", [pytest.param("sops", marks=pytest.mark.needs("sops")), "secret", "flag"])
def test_a_confidential_value_in_a_label_for_a_header_is_unapplied(read, tmp_path: Path, origin):
    label = "traefik.http.middlewares.a.headers.customrequestheaders.Token"
    route = "x-flota: {routes: ['a.example,request-header=Token:$A']}"
    files = {"compose.yml": WEB % f"labels: {{{label}: $A}}, {route}"}
    if origin == "sops":
        files[".env"] = encrypted(tmp_path, ".env", "A=sesame\n")
    answer = read(
        files, secret=b"A=sesame\n" * (origin == "secret"), variables={"A": "sesame"} if origin == "flag" else {}
    )
    assert (answer.error, list(answer.stack.unapplied)) == ("", [f"label shop_web {label}"] * (origin != "flag"))


def test_variables_of_the_flag_override_the_secret_which_overrides_the_repository(read):
    files = {"compose.yml": WEB % "user: '$A $B $C ${D:-default}'", ".env": "A=file\nB=file\nC=file\n"}
    answer = read(files, secret=b"A=secret\nB=secret\n", variables={"A": "flag"})
    assert answer.stack.services[0].task.container.user == "flag secret file default"


@pytest.mark.parametrize("secret", [b"N=sesame\n", b"N=1\nopen sesame\n"])
def test_errors_do_not_quote_the_variables_secret(read, secret):
    answer = read({"compose.yml": WEB % "deploy: {replicas: $N}"}, secret=secret)
    assert (bool(answer.error), "sesame" in str(answer)) == (True, False), answer


def test_the_default_file_follows_compose_precedence_and_warnings_are_kept(read):
    files = {"docker-compose.yaml": WEB % "runtime: a", "docker-compose.yml": "", "compose.override.yml": ""}
    warnings = "\n".join(read(files, paths=[]).stack.warnings)
    for expected in ("docker-compose.yml is ignored", "compose.override.yml is ignored", "runtime"):
        assert expected in warnings


def test_an_older_commit_is_read_by_its_id(read):
    answer = read({"compose.yml": WEB % "hostname: older"}, later={"compose.yml": "services: 1"})
    assert (answer.error, answer.stack.services[0].task.container.hostname) == ("", "older")


@pytest.mark.parametrize("committed", [{}, {".env": "A=file\nB=file\n"}])
def test_the_env_file_has_the_given_variables_and_hides_those_of_the_secret(read, committed):
    compose = WEB % "env_file: .env, environment: {C: $FLOTA_COMMIT}"
    answer = read({"compose.yml": compose, **committed}, secret=b"B='a$b'\nC=no\n", variables={"A": "flag"})
    assert answer.stack.services[0].task.container.env == ["A=flag", 'B={{secret "env.B"}}', f"C={answer.commit}"]
    assert [one.data for one in answer.stack.secrets] == [b"a$b\n"]


def test_a_large_file_need_not_fit_into_memory(read, tmp_path, monkeypatch):
    (git := tmp_path / "bin/git").parent.mkdir()
    limit = 'case " $* " in *" fetch "* | *" read-tree "*) ulimit -d 40000;; esac'
    git.write_text(f'#!/bin/sh\n{limit}\nexec {shutil.which("git")} "$@"\n')
    git.chmod(0o755)
    monkeypatch.setenv("PATH", str(git.parent), prepend=os.pathsep)
    read({"compose.yml": WEB % "", "large": "x" * (48 << 20)})
    assert (tmp_path / "folder/files/large").stat().st_size == 48 << 20


@pytest.mark.parametrize("use", ["$${PW:+yes}", "${PW:+yes}"], ids=["for the shell", "for Compose"])
def test_an_alternative_of_a_required_password_in_the_environment_is_no_effect(read, use):
    main = "include: [web.yml]\nservices: {proxy: {image: busybox}}"
    files = {"compose.yml": main, "web.yml": WEB % f"environment: {{PW: '${{PW:?}}', AUTH: '{use}'}}"}
    answer = read(files, secret=b"PW=a", accepted=b"")
    assert {name for name, effect in answer.effects.services.items() if not effect.paths} == {"shop_proxy", "shop_web"}


def test_the_effects_of_an_operators_variables_leave_out_values_of_the_environment(read):
    files = {"compose.yml": WEB % "user: $WHO, working_dir: $DIR, environment: [PASSWORD]"}
    answer = read(files, secret=b"WHO=root\nDIR=/a\nPASSWORD=new", accepted=b"WHO=app\nDIR=/a\nPASSWORD=old")
    assert answer.effects.services["shop_web"].paths == ["task/container/user"]


@pytest.mark.parametrize(
    "files",
    [{"web.yml": WEB % "ports: ['${PORT:?}:80']"}, {"web.yml": WEB % "ports: ['$P:80']", ".env": "P=${PORT:?}"}],
    ids=["included", "through .env"],
)
def test_an_operators_required_port_reaches_only_its_service(read, files):
    main = {"compose.yml": "include: [web.yml]\nservices: {proxy: {image: busybox}}"}
    answer = read(main | files, secret=b"PORT=8080", accepted=b"")
    assert {name: list(effect.paths) for name, effect in answer.effects.services.items()} == {"shop_proxy": []}


ASSIGNMENTS = ["D=$DIR", "D = $DIR", "D: $DIR", "  D=$DIR", "export  D=$DIR", "\ufeffD=$DIR"]


@pytest.mark.parametrize(
    ("dotenv", "prefix"),
    [
        ("M=${DIR:+/etc:}", "${M}"),
        *((line + "\nM=${D:+/etc:}", "${M}") for line in ASSIGNMENTS),
        ('D="${NONE:+\n}${DIR}"', "${D:+/etc:}"),
        ("", "${DIR\\\n  :+/etc:}"),
        ("", "\\x24{DIR:+/etc:}"),
    ],
)
def test_a_placeholder_does_not_hide_the_effect_of_an_alternative(read, dotenv, prefix):
    files = {"compose.yml": WEB % f"environment: {{A: '${{WORD:?}}'}}, volumes: [\"{prefix}/srv\"]", ".env": dotenv}
    answer = read(files, secret=b"WORD=a\nDIR=a", accepted=b"")
    # A service without an entry is judged as wholly hers.
    assert (answer.error, "shop_web" in answer.effects.services) == ("", False)
