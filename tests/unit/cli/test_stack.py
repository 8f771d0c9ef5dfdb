"""`flota stack` against the real control API, orchestrators and scheduler, with simulated agents."""

import json
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from flota.manager.controllers.stacks.history import revisions
from flota.manager.store.schema import KINDS
from flota.stacks.model import Stack
from flota.stacks.records import unpack
from flota.stacks.translation.names import NAMESPACE
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import NodeState, TaskState
from tests.unit.cli.conftest import Flota, Ran
from tests.unit.cli.daemon import Daemon
from tests.unit.cli.stacks import QUICK, SHOP, UNCHANGED, deploy, names_of, write

# The task runs briefly after each restart, so only a long monitor period detects the crash loop.
CRASH = """
services:
  web: {image: crash, deploy: {restart_policy: {delay: 0s}, update_config: {monitor: 60s}}}
"""


@pytest.fixture
def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("DB_PASSWORD", "geheim")
    return write(tmp_path, SHOP)


def test_deploy_creates_all_objects_in_order_and_waits(working: Daemon, flota: Flota, shop: Path) -> None:
    done = deploy(flota, shop)
    assert (done.status, done.err) == (0, "")
    assert done.lines[:6] == [
        "Creating network shop_back",
        "Creating network shop_default",
        "Creating secret shop_password",
        "Creating config shop_page",
        "Creating service shop_web",
        "Creating service shop_db",
    ]
    assert "shop_web: overall progress: 2 out of 2 tasks" in done.lines
    assert "shop_web: verify: Service shop_web converged" in done.lines
    assert "shop_db: verify: Service shop_db converged" in done.lines
    web = working.cluster.service("shop_web").spec
    assert dict(web.annotations.labels) == {NAMESPACE: "shop", "com.docker.stack.image": "web:1"}
    assert dict(web.task.container.labels) == {NAMESPACE: "shop"}
    network = working.cluster.store.networks.get(web.task.networks[0].target)
    assert network is not None
    assert network.spec.annotations.name == "shop_default"
    assert list(web.task.networks[0].aliases) == ["web"]
    secret = working.cluster.store.secrets.by_name("shop_password")
    assert secret is not None
    assert secret.spec.data == b"geheim"
    assert dict(secret.spec.annotations.labels)[NAMESPACE] == "shop"
    assert working.cluster.service("shop_db").spec.task.container.secrets[0].secret_id == secret.id


def test_an_identical_deploy_changes_nothing(working: Daemon, flota: Flota, shop: Path) -> None:
    deploy(flota, shop, "-q")
    version = working.cluster.service("shop_web").meta.version.index
    done = deploy(flota, shop)
    assert (done.status, done.err) == (0, "")
    assert done.lines == ["Service shop_web is unchanged", "Service shop_db is unchanged", UNCHANGED]
    assert working.cluster.service("shop_web").meta.version.index == version


def test_only_changed_services_are_updated(
    working: Daemon, flota: Flota, shop: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    deploy(flota, shop, "-q")
    flota("service", "update", "-q", "--force", "shop_web")
    monkeypatch.setenv("VERSION", "2")
    done = deploy(flota, shop)
    assert (done.status, done.err) == (0, "")
    web = working.cluster.service("shop_web")
    assert done.lines[:2] == [f"Updating service shop_web (id: {web.id})", "Service shop_db is unchanged"]
    assert done.lines[-1] == "verify: Service shop_web converged"
    assert web.spec.task.container.image == "web:2"
    assert web.spec.task.force_update == 1, "what --force has counted stays"


@pytest.mark.slow
def test_an_image_that_was_pinned_stays_pinned_unless_asked(working: Daemon, flota: Flota, shop: Path) -> None:
    pinned = "web:1@sha256:" + "a" * 64
    deploy(flota, shop, "-q")
    flota("service", "update", "-q", "--image", pinned, "shop_web")
    for how in ("changed", "never"):
        assert "Service shop_web is unchanged" in deploy(flota, shop, "--resolve-image", how).lines
        assert working.cluster.service("shop_web").spec.task.container.image == pinned
    deploy(flota, shop, "-q")
    assert working.cluster.service("shop_web").spec.task.container.image == "web:1"


def test_a_service_that_crashes_fails_the_deploy_with_the_reason(working: Daemon, flota: Flota, tmp_path: Path) -> None:
    file = write(tmp_path, CRASH)
    done = deploy(flota, file)
    assert done.status == 1
    assert done.err.startswith("flota: service shop_web does not converge: task shop_web.1 failed ")
    assert deploy(flota, file, "--detach").status == 0


def test_an_unschedulable_service_fails_the_deploy_after_the_timeout(
    working: Daemon, flota: Flota, tmp_path: Path
) -> None:
    file = write(tmp_path, "services: {web: {image: x, deploy: {placement: {constraints: [node.id==nope]}}}}")
    done = deploy(flota, file, "--timeout", "1s")
    assert done.status == 1
    hint = "Service shop_web needs a node with node.id==nope. To see why no node fits: flota service explain shop_web"
    assert done.err.splitlines()[-1] == hint
    assert done.err.splitlines()[-2].startswith(
        "flota: timed out after 1s without progress: service shop_web: 0 of 1 tasks are ready, "
        "shop_web.1 is pending: no suitable node"
    )
    assert deploy(flota, file, "--timeout", "soon").err.startswith(
        "flota: invalid --timeout 'soon': a duration such as"
    )
    (row,) = flota("stack", "history", "--format", "{{.Outcome}}", "shop").lines
    assert row.startswith("timed out after 1s")


def test_prune_keeps_objects_that_no_deploy_created(working: Daemon, flota: Flota, shop: Path, tmp_path: Path) -> None:
    small = write(tmp_path, QUICK + "services: {web: {<<: *quick, image: web}}", "small.yml")
    deploy(flota, shop, "-q")
    deploy(flota, small, "-q", "--prune")
    label = f"--label={NAMESPACE}=shop"
    flota("service", "create", "-d", label, "--name", "shop_tool", "web")
    # Earlier revisions had objects of these names.
    flota("network", "create", label, "shop_back")
    flota("secret", "create", label, "shop_password", str(small))
    flota("config", "create", label, "shop_page", str(small))
    done = deploy(flota, small, "--prune")
    assert (done.status, [line for line in done.lines if line.startswith("Removing")]) == (0, [])
    assert names_of(working, "services") == {"shop_web", "shop_tool"}
    assert names_of(working, "secrets") == {"shop_password"}


def test_prune_removes_objects_that_are_no_longer_in_the_file(
    working: Daemon, flota: Flota, shop: Path, tmp_path: Path
) -> None:
    deploy(flota, shop, "-q")
    small = write(tmp_path, QUICK + "services: {web: {<<: *quick, image: web}}", "small.yml")
    assert deploy(flota, small, "-q").status == 0
    assert "shop_db" in names_of(working, "services")
    done = deploy(flota, small, "--prune")
    assert (done.status, done.err) == (0, "")
    assert done.lines[0] == "Removing service shop_db"
    gone = ["Removing secret shop_password", "Removing config shop_page", "Removing network shop_back"]
    assert done.lines[-3:] == gone
    assert names_of(working, "services") == {"shop_web"}
    assert not names_of(working, "secrets")
    assert not flota("config", "ls", "-q").lines
    assert flota("stack", "history", "-q", "shop").lines == ["3", "2", "1"]


def test_external_objects_must_exist_and_are_not_removed(working: Daemon, flota: Flota, tmp_path: Path) -> None:
    file = write(
        tmp_path,
        """
services: {web: {image: web, networks: [out], configs: [c]}}
networks: {out: {external: true, name: world}}
configs: {c: {external: true}}
""",
    )
    done = deploy(flota, file, "-d")
    assert (done.status, done.out) == (1, "")
    assert done.err == (
        "flota: network 'world' is declared as external, but it does not exist: create it first "
        "(flota network create world)\n"
    )
    assert flota("network", "create", "world").status == 0
    page = write(tmp_path, "hello", "page")
    assert flota("config", "create", "c", str(page)).status == 0
    assert deploy(flota, file, "-d").lines == ["Creating service shop_web"]
    assert flota("stack", "rm", "shop").lines == ["Removing service shop_web"]
    assert {"world"} <= names_of(working, "networks")


REFUSED = [
    ("ports: ['80:80']", "service shop_second: port 80/tcp is already in use by service other, in ingress mode"),
    ("ports: ['81:80']", "service shop_second: port 81/tcp is already in use by service shop_first, in ingress mode"),
    ("networks: [taken]", "network taken: network name 'taken' is taken by network"),
    ("configs: [taken]", "config taken: config name 'taken' is taken by config"),
]


def stored_objects(swarm: Daemon) -> list[object]:
    return [stored for kind in KINDS.values() for stored in swarm.cluster.store.table(kind.message)]


@pytest.mark.parametrize(("second", "said"), REFUSED, ids=[keys for keys, _ in REFUSED])
def test_a_deploy_with_one_refused_object_changes_nothing(
    swarm: Daemon, flota: Flota, tmp_path: Path, second: str, said: str
) -> None:
    assert flota("service", "create", "-d", "--name", "other", "-p", "80:80", "web").status == 0
    assert flota("network", "create", "taken").status == 0
    assert flota("config", "create", "taken", str(write(tmp_path, "text", "page"))).status == 0
    before = stored_objects(swarm)
    file = write(
        tmp_path,
        "services:\n  first: {image: web, ports: ['81:80'], secrets: [key], networks: [default, back]}\n"
        f"  second: {{image: web, {second}}}\n"
        "networks: {back: , taken: {name: taken}}\nsecrets: {key: {content: a}}\n"
        f"configs: {{{'taken: {name: taken, content: b}' if 'configs' in second else ''}}}",
    )
    thing, _, why = said.partition(": ")
    planned = deploy(flota, file, "--plan").out
    assert f"! {thing}  ({why}" in planned
    assert ("external: true in the file uses it" in planned) == ("taken" in said)
    assert "volumes" not in planned
    done = deploy(flota, file, "-d")
    assert (done.status, done.out) == (1, "")
    assert said in done.err
    assert "nothing of stack shop was changed" in done.err
    assert names_of(swarm, "services") == {"other"}
    assert names_of(swarm, "networks") == {"flota", "ingress", "taken"}
    assert not names_of(swarm, "secrets")
    assert stored_objects(swarm) == before


def test_a_refused_update_leaves_the_other_services_unchanged(swarm: Daemon, flota: Flota, tmp_path: Path) -> None:
    text = "services: {first: {image: 'web:1'}, second: {image: web}, third: {image: web}}"
    assert deploy(flota, write(tmp_path, text), "-d").status == 0
    text = "services: {first: {image: 'web:2'}, second: {image: web, deploy: {mode: global}}}"
    done = deploy(flota, write(tmp_path, text), "-d", "--prune")
    assert done.status == 1
    assert "service shop_second: the mode of service shop_second cannot be changed: it is replicated" in done.err
    assert swarm.cluster.service("shop_first").spec.task.container.image == "web:1"
    assert names_of(swarm, "services") == {"shop_first", "shop_second", "shop_third"}


def test_a_changed_network_is_left_as_is_with_a_warning(working: Daemon, flota: Flota, shop: Path) -> None:
    deploy(flota, shop, "-d")
    shop.write_text(SHOP.replace("internal: true", "labels: {a: b}"))
    done = deploy(flota, shop, "-d")
    assert done.status == 0
    assert "network shop_back stays as it is, although the file says something else about internal, labels" in done.err


def test_depends_on_decides_the_order_and_waits_at_the_first_deploy(
    working: Daemon, flota: Flota, tmp_path: Path
) -> None:
    file = write(
        tmp_path,
        QUICK
        + """
services:
  web:
    <<: *quick
    image: web
    depends_on: {db: {condition: service_healthy}, migrate: {condition: service_completed_successfully}}
  migrate: {<<: *quick, image: migrate, depends_on: [db], deploy: {mode: replicated-job}}
  db: {<<: *quick, image: db}
""",
    )
    done = deploy(flota, file)
    assert (done.status, done.err) == (0, "")
    steps = [line for line in done.lines if line.startswith(("Creating service", "Waiting"))]
    assert steps == [
        "Creating service shop_db",
        "Waiting until shop_db has started, for shop_migrate",
        "Creating service shop_migrate",
        "Waiting until shop_db is healthy, shop_migrate is complete, for shop_web",
        "Creating service shop_web",
    ]
    assert not [line for line in deploy(flota, file).lines if line.startswith("Waiting")]


def test_dependents_of_a_failing_service_are_not_deployed(working: Daemon, flota: Flota, tmp_path: Path) -> None:
    file = write(
        tmp_path,
        QUICK
        + """
services:
  web: {<<: *quick, image: web, depends_on: {db: {condition: service_completed_successfully}}}
  db: {<<: *quick, image: crash, deploy: {restart_policy: {condition: on-failure, delay: 0s}}}
""",
    )
    done = deploy(flota, file)
    assert done.status == 1
    assert "service shop_db does not converge" in done.err
    assert done.err.splitlines()[0].endswith("; shop_web is not deployed, as shop_web depends on it")
    assert names_of(working, "services") == {"shop_db"}
    assert deploy(flota, file, "--detach").lines == ["Service shop_db is unchanged", "Creating service shop_web"]


@pytest.mark.slow
def test_ctrl_c_during_a_dependency_wait_lists_the_undeployed_services(swarm: Daemon, tmp_path: Path) -> None:
    file = write(tmp_path, "services: {web: {image: web, depends_on: [db]}, db: {image: db}}")
    command = [sys.executable, "-m", "flota.cli", "-H", swarm.host, "stack", "deploy", "-c", str(file), "shop"]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    assert process.stdout is not None
    while not process.stdout.readline().startswith("shop_db: overall progress: 0 out of 1"):
        assert process.poll() is None
    process.send_signal(signal.SIGINT)
    out, err = process.communicate(timeout=120)
    assert (process.returncode, err) == (130, "Interrupted: shop_web is not deployed.\n")
    assert "Operation continuing in background." in out
    assert names_of(swarm, "services") == {"shop_db"}
    swarm.work()
    swarm.until(lambda: names_of(swarm, "services") == {"shop_db", "shop_web"})


@pytest.mark.slow
def test_concurrent_deploys_all_succeed(working: Daemon, shop: Path) -> None:
    command = [sys.executable, "-m", "flota.cli", "-H", working.host, "stack", "deploy", "-q", "-c", str(shop), "shop"]
    runs = [subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) for _ in range(3)]
    done = [run.communicate(timeout=60) for run in runs]
    assert [(run.returncode, err) for run, (_, err) in zip(runs, done, strict=True)] == [(0, "")] * 3
    assert names_of(working, "services") == {"shop_web", "shop_db"}


def test_ls_services_and_ps(working: Daemon, flota: Flota, shop: Path) -> None:
    deploy(flota, shop, "-q")
    deploy(flota, shop, "-q", name="other")
    assert flota("stack", "ls").out == "NAME      SERVICES\nother     2\nshop      2\n"
    assert [json.loads(line) for line in flota("stack", "ls", "--format", "json").lines] == [
        {"Name": name, "Services": "2", "Commit": "", "State": "", "Looked": "", "Note": ""}
        for name in ("other", "shop")
    ]
    done = flota("stack", "services", "shop")
    assert done.lines[0].split() == ["ID", "NAME", "MODE", "REPLICAS", "IMAGE", "PORTS"]
    assert [line.split()[1:5] for line in done.lines[1:]] == [
        ["shop_db", "replicated", "1/1", "db"],
        ["shop_web", "replicated", "2/2", "web:1"],
    ]
    assert flota("stack", "services", "--filter", "name=shop_w", "--format", "{{.Name}}", "shop").lines == ["shop_web"]
    assert flota("stack", "services", "-q", "shop").lines == [
        working.cluster.service(name).id[:12] for name in ("shop_db", "shop_web")
    ]
    done = flota("stack", "ps", "--format", "{{.Name}} {{.DesiredState}}", "shop")
    assert sorted(done.lines) == ["shop_db.1 Running", "shop_web.1 Running", "shop_web.2 Running"]
    assert flota("stack", "ps", "--filter", "name=shop_db", "-q", "shop").out.count("\n") == 1


def test_commands_report_a_missing_stack(working: Daemon, flota: Flota) -> None:
    done = flota("stack", "services", "nope")
    assert (done.status, done.out, done.err) == (0, "", "Nothing found in stack: nope\n")
    done = flota("stack", "ps", "nope")
    assert (done.status, done.err) == (1, "flota: nothing found in stack: nope. To list them: flota stack ls\n")
    done = flota("stack", "rm", "nope")
    assert (done.status, done.err) == (0, "Nothing found in stack: nope\n")


def test_rm_removes_everything_and_waits_for_the_tasks(working: Daemon, flota: Flota, shop: Path) -> None:
    before = names_of(working, "networks")
    deploy(flota, shop, "-q")
    done = flota("stack", "rm", "shop")
    assert (done.status, done.err) == (0, "")
    assert done.lines == [
        "Removing service shop_db",
        "Removing service shop_web",
        "Removing secret shop_password",
        "Removing config shop_page",
        "Removing network shop_back",
        "Removing network shop_default",
    ]
    assert not list(working.cluster.store.tasks)
    assert not names_of(working, "services") | names_of(working, "secrets") | names_of(working, "configs")
    assert names_of(working, "networks") == before


def test_rm_removes_the_network_of_a_task_on_a_down_node(swarm: Daemon, flota: Flota, tmp_path: Path) -> None:
    file = write(tmp_path, "services: {web: {image: web}}")
    deploy(flota, file, "-d")
    swarm.run(swarm.cluster.add_node("w1", state=NodeState.NODE_STATE_DOWN))
    network = swarm.cluster.service("shop_web").spec.task.networks[0].target
    added = swarm.run(swarm.cluster.add_task("shop_web", 1, "w1"))
    stored = swarm.cluster.store.tasks.get(added.id)
    assert stored is not None
    task = Task.FromString(stored.SerializeToString())
    task.networks.add(network_id=network)
    swarm.run(swarm.cluster.put(task))
    done = flota("stack", "rm", "shop")
    assert done.status == 0
    assert swarm.cluster.store.networks.get(network) is None


def test_rm_detached_waits_only_until_the_tasks_have_stopped(swarm: Daemon, flota: Flota, tmp_path: Path) -> None:
    file = write(tmp_path, "services: {web: {image: web}}")
    deploy(flota, file, "-d")
    swarm.run(swarm.cluster.add_task("shop_web", 1, "m1", TaskState.TASK_STATE_SHUTDOWN))
    done = flota("stack", "rm", "--detach", "shop")
    assert (done.status, done.err) == (0, "")
    assert len(list(swarm.cluster.store.tasks)) == 1


def test_config_prints_the_merged_files(flota: Flota, tmp_path: Path) -> None:
    base = write(tmp_path, "services: {web: {image: 'web${V}', ports: ['8080:80']}}")
    over = write(tmp_path, "services: {web: {environment: [A=$$B]}}", "over.yml")
    done = flota("stack", "config", "-c", str(base), "-c", str(over))
    assert done.status == 0
    assert done.out == (
        "services:\n  web:\n    environment:\n      A: $$B\n    image: web\n    networks:\n      default: {}\n"
        '    ports:\n    - mode: ingress\n      protocol: tcp\n      published: "8080"\n      target: 80\n'
        "networks:\n  default: {}\n"
    )
    assert f"{base}:1: the variable V is not set" in done.err
    assert "web${V}" in flota("stack", "config", "--skip-interpolation", "-c", str(base)).out


@pytest.mark.slow
def test_deploy_reads_standard_input_or_the_default_compose_file(
    swarm: Daemon, flota: Flota, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    command = [sys.executable, "-m", "flota.cli", "-H", swarm.host, "stack", "deploy", "-d", "-c", "-", "shop"]
    done = subprocess.run(command, input="services: {web: {image: web}}", text=True, capture_output=True, timeout=60)
    assert (done.returncode, done.stdout) == (0, "Creating network shop_default\nCreating service shop_web\n")
    monkeypatch.chdir(tmp_path)
    assert flota("stack", "deploy", "shop").err == (
        "flota: name a Compose file (-c FILE): there is no compose.yaml in this folder\n"
    )
    write(tmp_path, "name: own\nservices: {web: {image: web}}", "compose.yaml")
    assert flota("stack", "deploy", "-d").lines == ["Creating network own_default", "Creating service own_web"]


@pytest.mark.parametrize(
    ("name", "text", "said"),
    [
        ("a b", "services: {a: {image: b}}", "flota: invalid stack name 'a b': letters, digits,"),
        ("shop", "services: {a: {imaeg: b}}", "flota: {file}:1: services.a.imaeg: the key is not known here; did you"),
    ],
)
def test_invalid_input_is_a_one_line_error(
    swarm: Daemon, flota: Flota, tmp_path: Path, name: str, text: str, said: str
) -> None:
    file = write(tmp_path, text)
    done = deploy(flota, file, "-d", name=name)
    assert done.status != 0
    assert done.out == ""
    assert done.err.count("\n") == 1
    assert done.err.startswith(said.replace("{file}", str(file)))


def test_plan_lists_the_changes_without_applying_them(
    working: Daemon, flota: Flota, shop: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    done = deploy(flota, shop, "--plan")
    assert done.status == 2
    assert done.lines[0] == "Stack shop: 6 to create"
    assert "+ service shop_web" in done.lines
    assert not names_of(working, "services")
    deploy(flota, shop, "-q")
    done = flota("stack", "diff", "-c", str(shop), "shop")
    assert (done.status, done.out, done.err) == (0, "No changes: stack shop is what the files say.\n", "")
    monkeypatch.setenv("VERSION", "2")
    monkeypatch.setenv("DB_PASSWORD", "other")
    shop.write_text(SHOP.replace("replicas: 2", "replicas: 5"))
    done = flota("stack", "diff", "-c", str(shop), "shop")
    assert (done.status, done.err) == (2, "")
    assert done.lines == [
        "Stack shop: 3 to change; 3 tasks of 2 services are replaced",
        "~ secret shop_password  (its content differs: shop_password.2 is made of it)",
        "~ service shop_db  (its 1 task is replaced)",
        "    ~ secrets[password].source: shop_password → shop_password.2",
        "~ service shop_web  (its 2 tasks are replaced)",
        "    ~ deploy.replicas: 2 → 5",
        "    ~ image: web:1 → web:2",
    ]
    done = deploy(flota, shop, "--plan", "--format", "json")
    assert done.status == 2
    steps = {step["name"]: step for step in json.loads(done.out)["steps"]}
    assert steps["shop_web"]["changes"][0] == {"key": "deploy.replicas", "old": "2", "new": "5"}
    assert (steps["shop_web"]["restarts"], steps["shop_db"]["action"]) == (True, "change")
    assert (steps["shop_web"]["tasks"], steps["shop_db"]["tasks"]) == (2, 1)
    assert flota("stack", "diff", "--format", "toml", "-c", str(shop), "shop").status == 125
    assert "changes: 3\n" in flota("stack", "diff", "--format", "yaml", "-c", str(shop), "shop").out
    assert deploy(flota, shop, "--format", "json").err == "flota: --format goes with --plan\n"


def test_plan_counts_a_single_task(working: Daemon, flota: Flota, shop: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    shop.write_text(SHOP.replace("replicas: 2", "replicas: 1"))
    deploy(flota, shop, "-q")
    monkeypatch.setenv("VERSION", "2")
    assert deploy(flota, shop, "--plan").lines[0] == "Stack shop: 1 to change; 1 task of 1 service is replaced"


def test_plan_with_prune(working: Daemon, flota: Flota, shop: Path, tmp_path: Path) -> None:
    deploy(flota, shop, "-q")
    small = write(tmp_path, SHOP.replace("  db:\n", "  db2:\n"), "small.yml")
    lines = flota("stack", "diff", "-c", str(small), "--prune", "shop").lines
    assert {"+ service shop_db2", "- service shop_db  (its 1 task stops)"} <= set(lines)
    lines = flota("stack", "diff", "-c", str(small), "shop").lines
    assert "· service shop_db  (the files do not have it any longer; --prune removes it)" in lines


def test_redeploying_an_exported_stack_changes_nothing(
    working: Daemon, flota: Flota, shop: Path, tmp_path: Path
) -> None:
    deploy(flota, shop, "-q")
    flota("service", "scale", "--detach", "shop_web=3")
    done = flota("stack", "export", "shop")
    assert (done.status, done.err) == (0, "")
    exported = write(tmp_path, done.out, "exported.yml")
    assert "      replicas: 3\n" in done.out
    assert "geheim" not in done.out
    assert flota("stack", "diff", "-c", str(exported)).status == 0
    done = flota("stack", "deploy", "--prune", "-c", str(exported))
    assert (done.status, done.err) == (0, "")
    assert done.lines == ["Service shop_db is unchanged", "Service shop_web is unchanged", UNCHANGED]
    assert names_of(working, "secrets") == {"shop_password"}
    assert flota("stack", "export", "nope").err == "flota: nothing found in stack: nope. To list them: flota stack ls\n"


def test_lint(flota: Flota, tmp_path: Path) -> None:
    good = write(tmp_path, "services: {web: {image: 'x:1', expose: [80], pull_policy: always}}")
    assert flota("stack", "lint", "-c", str(good)) == Ran(0, "", "")
    noted = write(tmp_path, "services: {web: {image: 'x:1', build: ., volumes: [/cache, '/srv:/srv']}}", "noted.yml")
    done = flota("stack", "lint", "-c", str(noted))
    assert (done.status, [": note: " in line for line in done.lines]) == (0, [True] * 3)
    bad = write(tmp_path, "services:\n  web: {image: x, runtime: nvidia,\n    user: $NOBODY}", "bad.yml")
    done = flota("stack", "lint", "-c", str(bad))
    assert (done.status, done.err) == (1, "")
    assert done.lines == [
        f"{bad}:3: the variable NOBODY is not set, so an empty string is used (a default: ${{NOBODY:-…}}) [ignored]",
        f"{bad}:2: runtime (web) is not supported: nvidia gives a task no GPU; write gpus: all [ignored]",
        f"{bad}:2: services.web.image: x can change over time and differ between nodes: name a version [moving-image]",
    ]
    assert flota("stack", "lint", "-c", str(bad), "--ignore", "moving-image", "--ignore", "ignored").status == 0
    assert json.loads(flota("stack", "lint", "-c", str(bad), "--format", "json").out)[2]["rule"] == "moving-image"
    wrong = write(tmp_path, "services:\n  web: {imaeg: x}\n  db: {image: [x]}\nfoo: 1", "wrong.yml")
    assert [line.split(" ")[0] for line in flota("stack", "lint", "-c", str(wrong)).lines] == [
        f"{wrong}:2:", f"{wrong}:3:", f"{wrong}:4:",
    ]  # fmt: skip
    assert flota("stack", "lint", "-c", str(good), "--ignore", "nope").status == 125


def test_a_profile_that_was_ignored_is_recorded_until_an_admin_starts_it(
    working: Daemon, flota: Flota, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def gaps() -> list[str]:
        return list(unpack(revisions(working.cluster.store, "shop")[0].content).unapplied)

    def ignore_profile(stack: Stack, _: object) -> None:
        stack.lists_unapplied = False
        stack.warnings.append("security_opt: seccomp:a.json (web) is ignored: tasks have no such setting")

    profile = tmp_path / "a.json"
    profile.write_text('{"defaultAction": "SCMP_ACT_LOG"}')
    path = write(tmp_path, "services: {web: {image: 'web:1', security_opt: ['seccomp:a.json']}}")
    with monkeypatch.context() as patched:
        patched.setattr("flota.stacks.translation.stack.add_protections", ignore_profile)
        assert deploy(flota, path, "--detach").status == 0
    again = deploy(flota, path, "--detach")
    assert "Service shop_web is unchanged" in again.out
    assert ("--seccomp-profile FILE shop_web" in again.err, gaps()) == (True, ["seccomp shop_web"])
    assert flota("service", "update", "--detach", "--seccomp-profile", str(profile), "shop_web").status == 0
    assert "Service shop_web is unchanged" in deploy(flota, path, "--detach").out
    assert (working.cluster.service("shop_web").spec.task.container.seccomp_profile, gaps()) == (
        profile.read_text(),
        [],
    )


@pytest.mark.parametrize(
    ("keys", "top", "refusal"),
    [
        ("user: '${WHO}', working_dir: '/${WHERE}'", "", "WHERE is not set; "),
        ("", "networks: {default: {internal: true}}", "cannot become internal"),
        ("volumes: [data:/data]", "volumes: {data: {external: true}}", "volume data exists on no node"),
    ],
    ids=["variables", "network", "volume"],
)
def test_a_file_that_would_not_be_applied_is_refused(
    working: Daemon, flota: Flota, tmp_path: Path, keys: str, top: str, refusal: str
) -> None:
    assert deploy(flota, write(tmp_path, "services: {web: {image: 'web:1'}}"), "--detach").status == 0
    path = write(tmp_path, f"services: {{web: {{image: 'web:2', {keys}}}}}\n{top}")
    refused = deploy(flota, path, "--detach")
    assert (refused.status, refusal in refused.err, "empty string" in refused.err) == (1, True, False), refused.err
    assert working.cluster.service("shop_web").spec.task.container.image.startswith("web:1")
    assert refusal in deploy(flota, path, "--plan").out
    assert flota("stack", "config", "-c", str(path)).status == 0


@pytest.mark.parametrize(("flags", "status"), [([], 1), (["--internal"], 0)])
def test_an_external_network_must_have_the_protections_of_the_file(
    working: Daemon, flota: Flota, tmp_path: Path, flags: list[str], status: int
) -> None:
    assert flota("network", "create", *flags, "back").status == 0
    text = "services: {web: {image: 'web:1', networks: [back]}}\nnetworks: {back: {external: true, internal: true}}"
    done = deploy(flota, write(tmp_path, text), "--detach")
    assert (done.status, "network back is not internal" in done.err) == (status, bool(status)), done.err
