"""Secrets in variables: PostgreSQL keeps its generated password, and no role and no worker's disk has a value."""

import json
import zlib
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import grpc
import pytest
from google.protobuf import descriptor_pool, message_factory
from google.protobuf.message import Message

from flota.lab import Lab, LabNode
from flota.rpc.auth.rights import NEEDED
from flota.rpc.contract import methods
from tests.cluster.following.shop import Shop
from tests.cluster.following.test_reading import KEY, encrypted
from tests.cluster.swarm import Swarm
from tests.cluster.waiting import wait_until
from tests.storm import image

GIVEN, DECRYPTED = "marked-by-flag-51c7", "marked-by-sops-93ad"
COMPOSE = """
x-quick: &quick
  image: storm/postgres:latest
  stop_grace_period: 2s
  secrets: [db]
  deploy: {update_config: {monitor: 100ms}, placement: {constraints: [node.hostname==w1]}}
services:
  db:
    <<: *quick
    command:
      - sh
      - -c
      - '[ -d /data/pg ] || echo $$PASSWORD | initdb -N -U app -A scram-sha-256 --pwfile /dev/stdin /data/pg;
        echo host all all all scram-sha-256 > /data/pg/pg_hba.conf;
        exec postgres -D /data/pg -h "*" -F'
    environment: {PASSWORD: '{{secret "db"}}'}
    stop_signal: SIGINT
    volumes: ["data:/data"]
  web:
    <<: *quick
    command: sleep 1000
    init: true
    env_file: app.env
    environment: {URL: 'postgres://app:{{secret "db" | urlencode}}@db/postgres', VERSION: "%s"}
secrets:
  db: {x-generate: {length: 24}}
volumes:
  data: {}
"""
# With an empty request these streams would never end, or return nothing.
REQUESTS = {
    "Watch": lambda ids: (
        {"selectors": [{"kind": kind} for kind in ("service", "task", "secret", "config")]} | {"include_existing": True}
    ),
    "Events": lambda ids: {"since": {"seconds": 1}},
    "SubscribeLogs": lambda ids: {"selector": {"service_ids": ids["service_id"]}},
    "GetStack": lambda ids: {"name": "shop", "with_revisions": True},
    "PlanStack": lambda ids: {"name": "shop", "input": {"revision": 1}},
}


def leaves(message: Message) -> Iterator[bytes]:
    """The message, and the content of its compressed fields."""
    yield message.SerializeToString()
    for field, value in message.ListFields():
        for part in value if field.is_repeated else [value]:
            if isinstance(part, Message):
                yield from leaves(part)
            elif isinstance(part, bytes):
                with suppress(zlib.error):
                    yield zlib.decompress(part)


def answers(node: LabNode, certificates: Path, ids: dict[str, list[str]]) -> dict[str, bytes]:
    """What a user gets from each call that reads, for each object that the call can name."""
    files = ((certificates / name).read_bytes() for name in ("ca.pem", "key.pem", "cert.pem"))
    options = [("grpc.ssl_target_name_override", "swarm-manager"), ("grpc.enable_http_proxy", 0)]
    found = {}
    with grpc.secure_channel(f"{node.address}:2377", grpc.ssl_channel_credentials(*files), options) as channel:
        for path in NEEDED:
            service, name = path[1:].split("/")
            if not (methods()[path].only_reads or name in (*REQUESTS, "ExplainService", "Top")) or name == "GetPackage":
                continue
            method = descriptor_pool.Default().FindServiceByName(service).methods_by_name[name]
            request, response = map(message_factory.GetMessageClass, (method.input_type, method.output_type))
            call = channel.unary_stream(path, request.SerializeToString, response.FromString)
            named = [{field: id} for field in ids if field in method.input_type.fields_by_name for id in ids[field]]
            parts: list[bytes] = []
            for fields in [REQUESTS[name](ids)] if name in REQUESTS else named or [{}]:
                try:
                    for answer in call(request(**fields), timeout=15):
                        parts += leaves(answer)
                        if name == "Watch" and not answer.kind:
                            break
                except grpc.RpcError as error:
                    if error.code() == grpc.StatusCode.DEADLINE_EXCEEDED:
                        pytest.fail(f"{name} did not end")
                    parts.append(error.details().encode())
            found[name] = b"".join(parts)
    return found


def docker(node: LabNode, path: str, *options: str) -> str:
    return node.exec(["curl", "-fsS", "--unix-socket", "/run/flota/docker.sock", *options, f"http://d/{path}"]).stdout


def everything_readable(swarm: Swarm, shop: Shop) -> dict[str, bytes]:
    m1, w1 = swarm.lab.nodes["m1"], swarm.lab.nodes["w1"]
    tasks = [task for name in ("shop_db", "shop_web", "single") for task in swarm.tasks(name)]
    ids = {"task_id": [task.id for task in tasks], "service_id": [task.service_id for task in tasks]}
    ids["secret_id"] = [one.secret_id for task in tasks for one in task.spec.container.secrets]
    found = {}
    for role in ("viewer", "operator", "admin"):
        m1.flota("user", "create", role, str(shop.folder / role), "--role", role)
    for user in ("viewer", "ci", "operator", "admin"):
        found |= {f"{name} by {user}": data for name, data in answers(m1, shop.folder / user, ids).items()}
    texts = {"export": m1.flota("stack", "export", "shop"), "Docker's services": docker(m1, "services")}
    for task in tasks:
        container = task.status.container.container_id
        texts[f"container of {task.id}"] = docker(w1, f"containers/{container}/json")
    committed = json.loads(docker(w1, f"commit?container={container}&repo=committed", "-XPOST"))["Id"]
    texts["committed image"] = docker(w1, f"images/{committed}/json")
    return found | {name: text.encode() for name, text in texts.items()}


def files_with(folder: Path, values: list[bytes]) -> list[Path]:
    found = []
    for path in folder.rglob("*"):
        with suppress(FileNotFoundError):
            if path.is_file() and not path.is_symlink() and any(map(path.read_bytes().__contains__, values)):
                found.append(path)
    return found


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.needs("git", "sops")
def test_values_reach_only_their_containers_and_a_generated_one_lasts(
    make_lab: Callable[..., Lab], tmp_path: Path
) -> None:
    lab = make_lab(1, 1, load=[image.archive()], heartbeat=2.0)
    m1, w1 = lab.nodes["m1"], lab.nodes["w1"]
    with Swarm(lab) as swarm:
        shop = Shop(swarm, tmp_path)

        def in_web(script: str) -> str:
            return lab.nodes[shop.via].flota("exec", "shop_web", "sh", "-c", script, check=False).strip()

        def query(sql: str, result: str) -> None:
            wait_until(lambda: in_web(f"psql $URL -qAtc '{sql}'") == result, f"the database answers {sql}", 60, 0.2)

        shop.as_operator("secret", "create", "shop_age", "-", input=str(KEY)).check_returncode()
        files = {"compose.yml": COMPOSE % 1, "app.env": encrypted(tmp_path, "app.env", f"TOKEN={DECRYPTED}\n")}
        first = shop.repository.commit(files)
        following = shop.as_operator("stack", "follow", "shop", "--git", shop.url, "--age-secret", "shop_age")
        assert following.returncode == 0, following.stderr
        shop.runs(first)
        query("create table if not exists kept as select 7; table kept", "7")
        password = in_web("cat /run/secrets/db")
        assert (len(password), in_web("echo $TOKEN")) == (24, DECRYPTED)

        m1.exec(["flota", "secret", "create", "given", "-"], input=f"{GIVEN}\n")
        flags = ["--name=single", "--secret=source=given,env=GIVEN", "--constraint=node.hostname==w1", "--init"]
        m1.flota("service", "create", *flags, "--update-monitor=100ms", "busybox", "sleep", "1000")
        assert f"\0GIVEN={GIVEN}\0" in m1.flota("exec", "single", "cat", "/proc/1/environ")

        second = shop.repository.commit({"compose.yml": COMPOSE % 2})
        m1.flota("stack", "sync", "shop")
        shop.runs(second)
        m1.flota("stack", "rollback", "shop")
        assert in_web("echo $VERSION $TOKEN") == f"1 {DECRYPTED}"
        query("table kept", "7")

        values = [value.encode() for value in (password, GIVEN, DECRYPTED)]
        readable = everything_readable(swarm, shop)
        assert [name for name, data in readable.items() if any(value in data for value in values)] == []
        # The search sees what it is meant to see.
        for name in ("GetTask", "Watch", "GetStack", "GetServiceHistory"):
            assert b'TOKEN={{secret "env.TOKEN"}}' in readable[f"{name} by viewer"], name
        assert b"ready to accept connections" in readable["SubscribeLogs by viewer"]
        assert b"GIVEN={{secret" in readable["committed image"]
        assert b"shop_db" in readable["ListAudit by admin"]
        assert files_with(w1.disk, values) == []
        assert [path for path in files_with(m1.disk, values) if "raft" not in path.parts] == []

        m1.flota("backup", "create", str(tmp_path / "backup"))
        assert password.encode() in (tmp_path / "backup").read_bytes()

        removal = m1.exec(["flota", "stack", "rm", "shop"])
        assert "the generated secret shop_db is kept" in removal.stdout + removal.stderr
        m1.flota("node", "promote", "w1")
        wait_until(lambda: not m1.exec(["flota", "node", "demote", "m1"], check=False).returncode, "w1 manages")
        wait_until(
            lambda: w1.flota("node", "ls", "--format={{.ManagerStatus}}", check=False).split() == ["Leader"], "w1 leads"
        )
        shop.via = "w1"
        (tmp_path / "app.env").write_text("")
        (tmp_path / "compose.yml").write_text(COMPOSE % 3)
        w1.flota("stack", "deploy", "--prune", "-c", str(tmp_path / "compose.yml"), "shop")
        assert in_web("cat /run/secrets/db") == password
        query("table kept", "7")
