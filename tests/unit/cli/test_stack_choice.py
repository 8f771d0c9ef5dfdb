"""The files and the name of a stack without -c or STACK: Compose's for a new stack, and the last ones otherwise."""

import copy
import json
import os
import re
import shlex
import subprocess
from pathlib import Path

import pytest

from flota.v1 import stack_pb2
from tests.needs import TOOLS
from tests.unit.cli.stacks import UNCHANGED

BOTH = ("-c", "compose.yaml", "-c", "compose.override.yaml")


def put(path, origin="", more="", keys=""):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    web = f"{{image: web, environment: {{FROM: '{origin or path}'}}, {keys}}}"
    Path(path).write_text(f"{more}\nservices: {{web: {web}}}")


@pytest.fixture(autouse=True)
def shop(tmp_path, monkeypatch):
    for name in [name for name in os.environ if name.startswith("COMPOSE_")]:
        monkeypatch.delenv(name)
    (tmp_path / "shop").mkdir()
    monkeypatch.chdir(tmp_path / "shop")
    put("compose.yaml", "base")
    put("compose.override.yaml", "override")


@pytest.fixture
def deploy(swarm, flota):
    def run(*words):
        done = flota("stack", "deploy", "-d", *words)
        assert done.status == 0, done.err
        return done

    return run


def stacks(swarm):
    specs = (service.spec for service in swarm.cluster.store.services)
    return {spec.annotations.name.removesuffix("_web"): spec.task.container.env[0][5:] for spec in specs}


def previewed(flota):
    return "override" if "Reading compose.yaml, compose.override.yaml" in flota("stack", "lint").err else "base"


def test_a_new_stack_reads_the_override_and_goes_on_doing_so(swarm, flota, deploy):
    assert previewed(flota) == "override"
    assert deploy().err == "Reading compose.yaml, compose.override.yaml for stack shop\n"
    assert deploy().lines[-1] == deploy("shop").lines[-1] == UNCHANGED
    assert (stacks(swarm), previewed(flota), flota("stack", "diff").status) == ({"shop": "override"}, "override", 0)
    put("compose.override.yaml", "second")
    deploy()
    assert flota("stack", "rollback", "-d", "shop").status == 0
    deploy("shop")
    assert stacks(swarm) == {"shop": "second"}


@pytest.mark.parametrize(("first", "later"), [((), "override"), (("shop",), "base")])
def test_an_override_that_appears_later_applies_only_to_a_bare_deploy(swarm, deploy, first, later):
    os.remove("compose.override.yaml")
    deploy(*first)
    put("compose.override.yaml", "override")
    deploy(*first)
    assert stacks(swarm) == {"shop": later}


def test_a_deployed_stack_keeps_its_choice_until_a_deploy_names_other_files(swarm, flota, deploy):
    deploy("-c", "compose.yaml")
    for done in (deploy(), deploy("shop")):
        assert (done.lines[-1], f"deploy once with {shlex.join(BOTH)}" in done.err) == (UNCHANGED, True)
    assert (previewed(flota), flota("stack", "diff").status) == ("base", 0)
    for flags, origin in ((BOTH, "override"), (BOTH[:2], "base")):
        deploy(*flags)
        assert (deploy().lines[-1], stacks(swarm)) == (UNCHANGED, {"shop": origin})


def test_a_stack_of_an_earlier_release_keeps_its_file_and_its_folder(swarm, deploy):
    deploy("-c", "compose.yaml", "shop")
    stored = copy.deepcopy(swarm.cluster.store.stacks.by_name("shop"))
    stored.ClearField("origin")
    swarm.run(swarm.cluster.put(stored))
    assert deploy().lines[-1] == UNCHANGED


@pytest.mark.parametrize(("index", "origin"), [(0, "override"), (1, "base")])
@pytest.mark.parametrize("variable", [False, True])
def test_a_new_stack_with_a_name_is_refused_with_both_commands(swarm, flota, deploy, index, origin, variable):
    if variable:
        os.rename("compose.override.yaml", "dev.yaml")
        Path(".env").write_text("COMPOSE_FILE=compose.yaml:dev.yaml")
    done = flota("-H", swarm.host, "stack", "deploy", "-d", "--timeout", "1m", "--profile", "a b", "pr-1")
    assert (done.status, stacks(swarm)) == (1, {})
    words = shlex.split(re.findall(r"run flota ([^;\n]+)", done.err)[index])
    assert {f"--host={swarm.host}", "--profile=a b", "--timeout=60s"} < set(words)
    assert flota(*words).status == 0
    deploy("pr-1")
    assert stacks(swarm) == {"pr-1": origin}


def test_compose_file_does_not_replace_a_stacks_own_file(swarm, flota, deploy):
    os.rename("compose.yaml", "production.yaml")
    Path(".env").write_text("COMPOSE_FILE=compose.override.yaml")
    deploy("-c", "production.yaml")
    assert (flota("stack", "deploy", "-d").status, stacks(swarm)) == (1, {"shop": "base"})


def test_the_override_needs_flags_while_a_leader_of_0_12_0_cannot_record_the_choice(swarm, flota, monkeypatch):
    class FormerApi:
        def __getattr__(self, name):
            return getattr(stack_pb2, name)

        def GetStackResponse(self, **fields):
            return stack_pb2.GetStackResponse(**fields | {"stores_origin": False})

    put("compose.yaml", "base")
    put("compose.override.yaml", "override")
    with monkeypatch.context() as patched:
        patched.setattr("flota.manager.control.stacks.api", FormerApi())
        assert shlex.join(BOTH) in flota("stack", "deploy", "-d").err
    assert stacks(swarm) == {}
    assert flota("stack", "deploy", "-d").status == 0


def test_a_deployed_name_beats_the_variable(swarm, deploy):
    put("compose.yaml", "base", "name: blog")
    deploy("-c", "compose.yaml")
    Path(".env").write_text("COMPOSE_PROJECT_NAME=dev")
    deploy()
    assert stacks(swarm) == {"blog": "base"}


def test_a_stack_of_the_variable_keeps_its_folder_when_the_written_name_is_deployed(swarm, deploy):
    put("compose.yaml", "base", "name: blog")
    Path(".env").write_text("COMPOSE_PROJECT_NAME=dev")
    deploy()
    put("other/compose.yaml", "other")
    deploy("-c", "other/compose.yaml", "blog")
    deploy()
    assert stacks(swarm) == {"dev": "override", "blog": "other"}


def test_a_name_that_nobody_typed_changes_no_other_project(swarm, flota, deploy, monkeypatch):
    deploy()
    put("other/shop/compose.yaml", "other")
    monkeypatch.chdir("other/shop")
    assert "stack shop was deployed from" in flota("stack", "deploy", "-d").err
    assert stacks(swarm) == {"shop": "override"}
    deploy("shop")
    assert (deploy().lines[-1], stacks(swarm)) == (UNCHANGED, {"shop": "other"})


@pytest.mark.parametrize(("access", "status"), [("rw", 1), ("ro", 0)])
def test_a_folder_that_a_stack_writes_to_gets_no_second_stack(flota, deploy, access, status):
    put("compose.yaml", keys=f"volumes: ['./data:/data:{access}']")
    deploy("-c", "compose.yaml", "production")
    done = flota("stack", "deploy", "-d")
    assert (done.status, "stack production writes to this folder" in done.err) == (status, bool(status))


def test_a_folder_without_a_valid_name_needs_one(swarm, flota):
    put("_/compose.yaml")
    assert "needs a name" in flota("stack", "deploy", "-d", "-c", "_/compose.yaml").err


@pytest.mark.parametrize("name", ["${NOT_SET}", "${NOT_SET}blog"])
def test_a_name_with_an_unset_variable_selects_no_stack(swarm, flota, name):
    put("compose.yaml", more=f"name: {name}")
    assert (flota("stack", "deploy", "-d").status != 0, stacks(swarm)) == (True, {})


def test_the_output_of_config_takes_no_override_and_no_name_to_another_stack(swarm, flota, deploy):
    put("compose.yaml", "base of ${COMPOSE_PROJECT_NAME:-app}")
    for _ in ("new", "deployed with the override"):
        done = flota("stack", "config")
        Path("printed.yaml").write_text(done.out)
        deploy("-c", "printed.yaml", "production")
        assert stacks(swarm)["production"] == "base of app"
        deploy()
    assert "FROM: override" in flota("stack", "config", *shlex.split(done.err.partition(" add ")[2])).out


def test_previews_need_no_swarm(flota):
    assert previewed(flota) == "override"
    put("compose.override.yaml", keys="imaeg: a")
    assert "compose.override.yaml:2" in flota("stack", "lint").out


@pytest.mark.needs("compose-newest")
@pytest.mark.parametrize(
    ("files", "top", "variables"),
    [
        ("compose.yml docker-compose.yml", "", ""),
        ("docker-compose.yml docker-compose.yaml", "", ""),
        ("docker-compose.yml compose.override.yaml compose.override.yml docker-compose.override.yml", "", ""),
        ("compose.yaml docker-compose.override.yaml", "name: 'my-${A:-blog}'", ""),
        ("compose.yaml compose.override.yaml a.yml", "", "COMPOSE_FILE=a.yml:compose.yaml\nCOMPOSE_PROJECT_NAME=news"),
        ("a.yml b.yml", "", "COMPOSE_FILE=a.yml,b.yml\nCOMPOSE_PATH_SEPARATOR=,"),
        ("compose.yaml sub/a.yml", "", "COMPOSE_FILE=sub/a.yml\nA=top"),
    ],
)
def test_files_and_name_are_those_of_compose(swarm, deploy, tmp_path, monkeypatch, files, top, variables):
    (folder := tmp_path / "_My App.v2").mkdir()
    monkeypatch.chdir(folder)
    for path in files.split():
        put(path, path + " ${A:-} ${B:-} ${COMPOSE_PROJECT_NAME}", top)
    Path(".env").write_text(variables)
    if "sub/" in files:
        Path("sub/.env").write_text("A=sub\nB=sub")
    # `config` needs no daemon.
    environment = {"HOME": str(tmp_path), "DOCKER_HOST": f"unix://{tmp_path}/none.sock"}
    command = [TOOLS["compose-newest"], "config", "--format", "json"]
    theirs = json.loads(subprocess.check_output(command, env=environment, timeout=60))
    deploy()
    assert stacks(swarm) == {theirs["name"]: theirs["services"]["web"]["environment"]["FROM"]}


@pytest.fixture
def piped():
    """Return a function that makes a path like that of the shell's `<(echo TEXT)`."""
    opened = []

    def path_of(text):
        reading, writing = os.pipe()
        opened.append(reading)
        with open(writing, "w") as pipe:
            pipe.write(text)
        return f"/dev/fd/{reading}"

    yield path_of
    for descriptor in opened:
        os.close(descriptor)


@pytest.mark.parametrize("words", [("-c", "compose.yaml", "shop"), ("-c", "compose.yaml"), ()])
def test_variables_may_come_from_a_pipe(swarm, flota, deploy, piped, words):
    os.remove("compose.override.yaml")
    put("compose.yaml", "${MODE:-development}")
    deploy("--env-file", piped("MODE=production"), *words)
    assert stacks(swarm) == {"shop": "production"}
    assert flota("stack", "diff", "--env-file", piped("MODE=production"), *words).status == 0
    assert "FROM: production" in flota("stack", "config", "--env-file", piped("MODE=production"), *words[:2]).out


def test_the_next_command_reads_the_variables_again(swarm, deploy):
    put("compose.yaml", "$MODE")
    for mode in ("one", "two"):
        Path("own.env").write_text(f"MODE={mode}")
        deploy("-c", "compose.yaml", "--env-file", "own.env")
        assert stacks(swarm) == {"shop": mode}


def test_a_named_file_needs_no_current_folder(swarm, deploy, tmp_path, monkeypatch):
    (tmp_path / "gone").mkdir()
    monkeypatch.chdir(tmp_path / "gone")
    (tmp_path / "gone").rmdir()
    deploy("-c", str(tmp_path / "shop/compose.yaml"), "shop")
    assert stacks(swarm) == {"shop": "base"}
