"""Ordinary mistakes get their cause and the next step, in one line."""

import os
import re
from pathlib import Path
from types import SimpleNamespace

import pytest

from flota.cli.help import sections
from flota.rpc.auth.callers import Caller
from flota.specs.messages.diagnostics import Diagnostic, diagnostic_of
from flota.specs.messages.error_reasons import Reason
from flota.specs.services.convergence import Convergence
from flota.specs.services.stability import failure_of
from flota.terminal import habits
from flota.terminal.next_steps import with_next_step
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.objects_pb2 import Service, Task
from flota.v1.users_pb2 import UserRole
from flota.worker.runtime.execution.entrypoint import _bad
from tests.unit.cli.commands import ALL
from tests.unit.cli.conftest import Flota
from tests.unit.cli.daemon import Daemon

COMPOSE = "services:\n  web:\n    image: busybox\n"
# The command line, the cause, and the next step.
MISTAKES = """
ps | no such command | flota service ps SERVICE
deploy -c c.yml shop | no such command | flota stack deploy -c FILE STACK
compose up | no such command | flota stack deploy
service update web --image | requires an argument | flota service update --help
images | no such command | flota image ls
build . | no such command | flota image build
get pods | no such command | flota task ls
get nodes | no such command | Use: flota node ls
create network back | no such command | flota network create
delete secret key | no such command | flota secret rm
help | no such command | flota --help
servce ls | no such command | 'service'
node drain w1 | no such command | flota node update --availability drain NODE
service delete web | no such command | flota service rm
service describe web | no such command | flota service inspect
system prune | no such command | flota image prune
secret update key | no such command | --secret-add NEW
service create -v data:/data busybox | no such option | --mount source=VOLUME
service create -m 1g busybox | no such option | --limit-memory
service create --restart always busybox | no such option | --restart-condition
service create --restart-condition always busybox | 'always' | any, on-failure, none
service create --name web busybox | is taken | flota service update web
service create --name x | missing argument 'IMAGE' | For example: flota service create
service create -d busybox --name x | goes to the container | before the image
service create -p 8080:80 busybox | in use by service web | another port
service create --mount data:/data busybox | key=value | source=data,target=/data
service create --network nope busybox | not found | flota network create nope
service create --secret nope busybox | no such secret | flota secret create nope FILE
service create --constraint node.role=manager busybox | invalid --constraint | node.role==manager
service create --limit-memory 512 busybox | invalid memory | 512M
service create --update-delay 10 busybox | invalid --update-delay | 10s
service update -e A=1 web | no such option | --env-add
service update --publish 80:80 web | no such option | --publish-add
service update web busybox:2 | extra argument | --image
service update --mode global web | cannot change | flota service create
service scale web 3 | invalid scale | web=3
service scale web --replicas 3 | no such option | SERVICE=REPLICAS
service ps nope | no such service | flota service ls
service rm nope nope | no such service | flota service ls
service rm -f web | no such option | without it
service ls -o json | no such option | --format json
service ls -n shop | no such option | flota stack services STACK
service ls -H x | no such option | before the command
service inspect wbe | no such service | 'web'
logs nope | no such service | flota service ls
exec web | missing argument | For example: flota exec
run nginx | no command | flota service create IMAGE
run -p 80:80 nginx | no such option | flota service create
stack deploy c.yml | a file needs -c | flota stack deploy -c c.yml STACK
stack deploy c.yml shop | extra argument | flota stack deploy -c c.yml
stack deploy -f c.yml shop | no such option | -c FILE
stack deploy -c nope.yml shop | No such file | current directory
stack config -c x.yml | x.yml:4: x-flotta is ignored | 'x-flota'
stack ps nope | nothing found | flota stack ls
node rm w1 | not down | flota node rm --force w1
node rm m1 | is a manager | flota node demote m1
node demote m1 | last manager | flota node promote
node update --label a=b w1 | no such option | --label-add
swarm join --token x 10.0.0.1 | join token | flota swarm join-token worker
secret create other value | No such file | pipe the value in
secret create key c.yml | is taken | flota secret rm key
secret rm key | in use | flota service update --secret-rm key web
network rm net | in use | flota service update --network-rm net web
network create --subnet 10.0.0.0 other | invalid subnet | 10.0.0.0/24
user rm nope | not found | flota user ls
"""


@pytest.fixture(autouse=True)
def in_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("c.yml").write_text(COMPOSE)


def test_mistakes_get_the_cause_and_the_next_step(swarm: Daemon, flota: Flota) -> None:
    Path("x.yml").write_text(f"{COMPOSE}    x-flotta: {{routes: [a.test]}}\n")
    swarm.run(swarm.cluster.add_node("w1"))
    flota("secret", "create", "key", "c.yml")
    flota("network", "create", "net")
    flota("service", "create", "-d", "--name=web", "--publish=8080:80", "--secret=key", "--network=net", "busybox")
    unhelpful = {}
    for row in MISTAKES.strip().splitlines():
        command, cause, step = row.split(" | ")
        error = flota(*command.split()).err
        if cause not in error or step not in error or error.count("\n") != 1:
            unhelpful[command] = error
    assert unhelpful == {}


def test_hints_and_examples_name_commands_that_exist(flota: Flota) -> None:
    texts = [example for examples in sections.GROUP_EXAMPLES.values() for example in examples]
    for group, hints in habits.COMMANDS.items():
        texts += [flota(*group.split(), word).err.partition(". Use")[2] for words in hints for word in words.split("|")]
    for text in texts:
        commands = [tuple(words.split()) for words in re.findall(r"flota(?=((?: [a-z][a-z-]*)+))", text)]
        assert commands
        assert all(any(words[:length] in ALL for length in (1, 2, 3)) for words in commands), text


def test_options_refuse_a_file_that_is_too_large(swarm: Daemon, flota: Flota, monkeypatch: pytest.MonkeyPatch) -> None:
    Path("huge").touch()
    os.truncate("huge", 17 << 20)
    for command in (
        "service create --env-file huge busybox",
        "service create --seccomp-profile huge busybox",
        "exec --env-file huge web true",
        "swarm update --acme-server-root huge",
        "swarm update --require-signature registry.test=huge",
        "stack config -c -",
        "stack config -c c.yml --env-file huge",
        "stack follow --git ssh://git.test/shop --known-hosts huge shop",
        "login --username ann --password-stdin registry.test",
        "backup contents --password-file huge /backups",
    ):
        with open("huge") as stdin:
            monkeypatch.setattr("sys.stdin", stdin)
            done = flota(*command.split())
        assert done.status
        assert re.fullmatch(r"flota: .*large.* \d+MiB.*\n", done.err), command


def test_errors_of_exec_get_a_next_step() -> None:
    stopped = Diagnostic("service web has no running task: it is failed", Reason.NO_RUNNING_TASK, {"name": "web"})
    for error, step in (
        ("executable file `sh` not found in $PATH: No such file or directory", "directory. The image has no shell"),
        ("executable file `bash` not found in $PATH: No such file or directory", "flota debug --image"),
        (stopped, "flota service ps web"),
        (Diagnostic("user ben may change only the stack shop", Reason.OTHER_STACK, {}), "Ask an admin"),
    ):
        assert step in with_next_step(Diagnostic.of(error), "exec")


def test_only_a_new_service_is_told_to_create_its_bind_source() -> None:
    error = Diagnostic("garbled", Reason.NO_BIND_SOURCE)
    assert "create the directory" in with_next_step(error, "service create")
    assert with_next_step(error, "service update") == with_next_step(error, "stack deploy") == "garbled"


def test_an_operator_is_told_which_stack_a_service_has_joined(swarm, flota, monkeypatch) -> None:
    ben = Caller(Kind.CALLER_USER, user="ben", user_role=UserRole.USER_ROLE_OPERATOR, stacks=frozenset({"shop"}))
    monkeypatch.setattr("flota.manager.control.base.current_caller", lambda: ben)
    monkeypatch.setattr("flota.manager.operations.operation.current_rights", lambda tx, caller: caller)
    done = flota("service", "create", "-d", "--name", "cart", "busybox")
    assert done.status == 0
    assert re.fullmatch("Note: service cart belongs to your stack shop.* shop_cart\n", done.err)
    assert flota("service", "create", "-d", "--name", "shop_web", "busybox").err == ""


@pytest.mark.parametrize(("line", "step"), [("ports: 80:80", "['80:80']"), ("environment: [A: 1]", "- KEY=VALUE")])
def test_a_value_of_the_wrong_shape_gets_the_right_one(flota: Flota, tmp_path: Path, line: str, step: str) -> None:
    file = tmp_path / "compose.yml"
    file.write_text(f"{COMPOSE}    {line}\n")
    assert step in flota("stack", "config", "-c", str(file)).err


def test_only_a_quoted_command_is_to_be_split() -> None:
    def error(program: str) -> str:
        cause = diagnostic_of(_bad(program, "is not in the image", is_missing=True))
        failed = Task(id="1", status={"error": str(cause), "diagnostic": cause.to_message()})
        convergence = Convergence(Service(spec={"annotations": {"name": "a"}}))
        convergence.tasks["1"] = failed
        stuck = failure_of(convergence, SimpleNamespace(failure="garbled", failed_task_id="1"))
        return with_next_step(diagnostic_of(stuck), "service create")

    assert error("sleep 9").endswith("update --args 'sleep 9' a")
    assert error("slep").endswith("Correct it with: flota service update OPTIONS a")
