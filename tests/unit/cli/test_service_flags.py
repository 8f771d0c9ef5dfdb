"""Flags of `service create` and `update`: the resulting specs and the validation errors. No daemon is needed."""

from pathlib import Path
from typing import Any

import click
import pytest
from google.protobuf import text_format

from flota.cli.commands.service_create import create
from flota.cli.service.flags import changed_spec
from flota.client.errors import InvalidInput
from flota.terminal.failures import describe
from flota.v1.specs_pb2 import ServiceSpec
from tests.unit.cli.service_flags import created, updated

ONE = "replicated { replicas: 1 }"


def spec(text: str, mode: str = ONE) -> ServiceSpec:
    """Return a busybox spec merged with `text`, which is in protobuf text format."""
    made = ServiceSpec()
    text_format.Merge(f'{mode} task {{ container {{ image: "busybox" }} }}', made)
    text_format.Merge(text, made)
    return made


def in_container(text: str) -> str:
    return f"task {{ container {{ {text} }} }}"


def in_task(text: str) -> str:
    return f"task {{ {text} }}"


CREATE: list[tuple[str, str]] = [
    ("--allow-from api:5432 --allow-from mon_*", 'allow_from: "api:5432" allow_from: "mon_*"'),
    ("--name web", 'annotations { name: "web" }'),
    ("--label a=b --label c", 'annotations { labels { key: "a" value: "b" } labels { key: "c" value: "" } }'),
    ("--container-label a=b=c", in_container('labels { key: "a" value: "b=c" }')),
    ("-e A=1 --env B=x=y", in_container('env: "A=1" env: "B=x=y"')),
    ("--hostname h-{{.Task.Slot}}", in_container('hostname: "h-{{.Task.Slot}}"')),
    ("-w /srv -u 1000:1000 --group audio", in_container('dir: "/srv" user: "1000:1000" groups: "audio"')),
    ("-t -i --read-only --init", in_container("tty: true open_stdin: true read_only: true init: true")),
    (
        "--no-new-privileges --seccomp unconfined",
        in_container("no_new_privileges: true seccomp_unconfined: true"),
    ),
    ("--privileged", in_container("privileged: true")),
    ("--apparmor mine --seccomp-profile /dev/null", in_container('apparmor: "mine"')),
    ("--userns host", in_container('userns: "host"')),
    ("--pid host", in_container('pid: "host"')),
    ("--ipc host --uts host", in_container('ipc: "host" uts: "host"')),
    ("--stop-signal SIGINT", in_container('stop_signal: "SIGINT"')),
    ("--stop-grace-period 1m30s", in_container("stop_grace_period { seconds: 90 }")),
    (
        "--limit-cpu .5 --limit-memory 64m",
        in_task("resources { limits { nano_cpus: 500000000 memory_bytes: 67108864 } }"),
    ),
    (
        "--reserve-cpu 2 --reserve-memory 1g",
        in_task("resources { reservations { nano_cpus: 2000000000 memory_bytes: 1073741824 } }"),
    ),
    ("--gpus 2", in_task("resources { reservations { generic { kind: 'gpu' count: 2 } } }")),
    ("--gpus all", in_task("resources { reservations { generic { kind: 'gpu' count: -1 } } }")),
    ("--on-config-change signal", in_container("on_config_change: CONFIG_CHANGE_SIGNAL")),
    (
        "--mount type=image,source=site:1,target=/www,image-subpath=html",
        in_container("mounts { type: TYPE_IMAGE source: 'site:1' target: '/www' image_subpath: 'html' }"),
    ),
    ("--balance sticky", "balance: BALANCE_STICKY"),
    (
        "-p interface=eth1,published=1,target=2",
        "endpoint { ports { interface: 'eth1' published_port: 1 target_port: 2 } }",
    ),
    ("--limit-pids 100", in_task("resources { pids_limit: 100 }")),
    (
        "--memory-swap 1g --memory-swappiness 0",
        in_task("resources { memory_swap_bytes: 1073741824 memory_swappiness: 0 }"),
    ),
    ("--memory-swap=-1 --memory-swappiness=-1", in_task("resources { memory_swap_bytes: -1 }")),
    ("--oom-score-adj=-500", in_container("oom_score_adj: -500")),
    ("--shm-size 256m", in_container("shm_size_bytes: 268435456")),
    ("--generic-resource gpu=2", in_task('resources { reservations { generic { kind: "gpu" count: 2 } } }')),
    ("--restart-condition on-failure", in_task("restart { condition: CONDITION_ON_FAILURE }")),
    ("--restart-delay 0s --restart-max-attempts 3", in_task("restart { delay { } max_attempts: 3 }")),
    ("--restart-window 2m", in_task("restart { window { seconds: 120 } }")),
    ("--constraint node.role==manager", in_task('placement { constraints: "node.role==manager" }')),
    (
        "--placement-pref spread=node.labels.zone",
        in_task('placement { preferences { spread { descriptor: "node.labels.zone" } } }'),
    ),
    ("--replicas-max-per-node 2", in_task("placement { max_replicas: 2 }")),
    ("--network back", in_task('networks { target: "back" }')),
    (
        "--network name=back,alias=DB,alias=x,ip=10.0.0.9",
        in_task('networks { target: "back" aliases: ["db", "x"] addresses: "10.0.0.9" }'),
    ),
    ("--endpoint-mode dnsrr", "endpoint { mode: MODE_DNSRR }"),
    ("-p 8080:80", "endpoint { ports { target_port: 80 published_port: 8080 } }"),
    ("-p 53:53/udp", "endpoint { ports { target_port: 53 published_port: 53 protocol: PROTOCOL_UDP } }"),
    ("-p 80", "endpoint { ports { target_port: 80 } }"),
    (
        "-p 3000-3001:4000-4001",
        "endpoint { ports { target_port: 4000 published_port: 3000 } "
        "ports { target_port: 4001 published_port: 3001 } }",
    ),
    (
        "--route Shop.example.com --route /api/,strip-path,port=9000 --port 8080",
        'routes { host: "shop.example.com" port: 8080 } routes { path: "/api" strip_path: true port: 9000 }',
    ),
    ("--route a --access-log", 'routes { host: "a" access_log: true }'),
    (
        "--route *.example.com/a,plain,protocol=h2c,cookie=sid,user=joe:$5$a$b",
        'routes { host: "*.example.com" path: "/a" plain: true protocol: PROTOCOL_H2C sticky_cookie: "sid" '
        'users: "joe:$5$a$b" }',
    ),
    (
        "--publish published=8080,target=80,mode=host,protocol=sctp",
        "endpoint { ports { target_port: 80 published_port: 8080 protocol: PROTOCOL_SCTP "
        "publish_mode: PUBLISH_MODE_HOST } }",
    ),
    (
        "--mount type=bind,src=/a,dst=/b,readonly",
        in_container('mounts { type: TYPE_BIND source: "/a" target: "/b" read_only: true }'),
    ),
    (
        "--mount type=volume,source=v,target=/b,volume-nocopy,volume-label=a=b",
        'task { container { mounts { type: TYPE_VOLUME source: "v" target: "/b" volume_nocopy: true '
        'volume_labels { key: "a" value: "b" } } } }',
    ),
    (
        "--mount type=tmpfs,target=/b,tmpfs-size=1m,tmpfs-mode=700",
        in_container('mounts { type: TYPE_TMPFS target: "/b" tmpfs_size_bytes: 1048576 tmpfs_mode: 448 }'),
    ),
    (
        "--secret key",
        in_container('secrets { secret_name: "key" file { name: "key" uid: "0" gid: "0" mode: 292 } }'),
    ),
    (
        "--config source=c,target=/etc/c,uid=1,gid=2,mode=0400",
        in_container('configs { config_name: "c" file { name: "/etc/c" uid: "1" gid: "2" mode: 256 } }'),
    ),
    ("--cap-add net_admin --cap-drop ALL", in_container('capability_add: "CAP_NET_ADMIN" capability_drop: "ALL"')),
    (
        "--device /dev/fuse --device /dev/sda:/dev/disk:r --device /dev/kvm:rw",
        in_container(
            'devices { source: "/dev/fuse" } devices { source: "/dev/sda" target: "/dev/disk" permissions: "r" } '
            'devices { source: "/dev/kvm" permissions: "rw" }'
        ),
    ),
    (
        "--ulimit nofile=10:20 --ulimit core=-1",
        in_container('ulimits { name: "nofile" soft: 10 hard: 20 } ulimits { name: "core" soft: -1 hard: -1 }'),
    ),
    ("--sysctl net.core.somaxconn=1", in_container('sysctls { key: "net.core.somaxconn" value: "1" }')),
    ("--host db:10.0.0.5", in_container('hosts: "10.0.0.5 db"')),
    (
        "--dns 1.1.1.1 --dns-search a.b --dns-option ndots:2",
        in_container('dns { nameservers: "1.1.1.1" search: "a.b" options: "ndots:2" }'),
    ),
    (
        "--log-driver json-file --log-opt max-size=1m",
        in_task('log_driver { name: "json-file" options { key: "max-size" value: "1m" } }'),
    ),
    ("--health-cmd true --health-retries 2", in_container('healthcheck { test: ["CMD-SHELL", "true"] retries: 2 }')),
    ("--health-http 8080/up", in_container('healthcheck { http: "8080/up" }')),
    ("--health-tcp 5432", in_container("healthcheck { tcp: 5432 }")),
    (
        "--health-interval 1s --health-start-period 2s",
        in_container("healthcheck { interval { seconds: 1 } start_period { seconds: 2 } }"),
    ),
    (
        "--health-cmd true --health-action unready",
        in_container('healthcheck { test: "CMD-SHELL" test: "true" action: ACTION_UNREADY }'),
    ),
    ("--rebalance on-join", "rebalance: REBALANCE_POLICY_ON_JOIN"),
    ("--lost-after 2m", "lost_after { duration { seconds: 120 } }"),
    ("--lost-after 0s", "lost_after { duration {} }"),
    ("--lost-after never", "lost_after { never: true }"),
    (
        "--schedule @daily --time-zone Asia/Tokyo --overlap queue --time-limit 1m --catch-up 2m",
        'schedule { cron: "@daily" time_zone: "Asia/Tokyo" overlap: OVERLAP_QUEUE time_limit { seconds: 60 } '
        "catch_up { seconds: 120 } }",
    ),
    ("--backup to=nas,schedule=@daily,keep-last=3", 'backups { to: "nas" schedule: "@daily" keep_last: 3 }'),
    ("--notify off", "muted: true"),
    ("--quorum db", "quorum: 'db'"),
    ("--allow-downtime", "allow_downtime: true"),
    ("--wait-for-ports 53/UDP,9000,80/tcp", "wait_for_ports: '80,9000,53/udp'"),
    ("--sleep-after 15m", "sleep_after { seconds: 900 }"),
    ("--strategy binpack", in_task("placement { strategy: PLACEMENT_STRATEGY_BINPACK }")),
    (
        "--depends-on db --depends-on job:completed",
        'depends_on { service: "db" condition: CONDITION_HEALTHY } '
        'depends_on { service: "job" condition: CONDITION_COMPLETED }',
    ),
    ("--no-healthcheck", in_container('healthcheck { test: "NONE" }')),
    ("--update-parallelism 0", "update { parallelism: 0 }"),
    ("--update-delay 10s", "update { parallelism: 1 delay { seconds: 10 } }"),
    (
        "--update-failure-action rollback --update-order start-first --update-max-failure-ratio .5",
        "update { parallelism: 1 failure_action: FAILURE_ACTION_ROLLBACK order: ORDER_START_FIRST "
        "max_failure_ratio: 0.5 }",
    ),
    (
        "--rollback-monitor 1s --rollback-failure-action continue",
        "rollback { parallelism: 1 monitor { seconds: 1 } failure_action: FAILURE_ACTION_CONTINUE }",
    ),
    (
        "--update-deadline 90s --rollback-deadline 0",
        "update { parallelism: 1 deadline { seconds: 90 } } rollback { parallelism: 1 deadline {} }",
    ),
    ("--release-command migrate --release-timeout 1m", 'release { command: "migrate" timeout { seconds: 60 } }'),
    (
        "--canary 10%:2m,50% --canary-min-requests 7 --canary-too-few rollback --canary-max-errors 2% "
        "--canary-max-latency 3",
        "canary { steps { percent: 10 duration { seconds: 120 } } steps { percent: 50 } min_requests: 7 "
        "too_few: TOO_FEW_ROLLBACK max_errors: 2 max_latency: 3 }",
    ),
    (
        "--replicas-min 2 --replicas-max 9 --target-cpu 70% --target-requests 100 --scale-down-after 1m",
        "autoscale { min_replicas: 2 max_replicas: 9 target_cpu: 70 target_requests: 100 down_after { seconds: 60 } }",
    ),
    ("--follow-image --follow-image-every 1m", "follow_image { every { seconds: 60 } }"),
    ("--entrypoint /bin/sh", in_container('command: "/bin/sh"')),
]


@pytest.mark.parametrize(("argv", "text"), CREATE)
def test_each_create_flag_sets_its_spec_field(argv: str, text: str) -> None:
    assert created(*argv.split()) == spec(text)


def test_every_flag_of_create_is_tested() -> None:
    said = " ".join(argv for argv, _ in CREATE)
    untested = {
        option.opts[-1]
        for option in create.params
        if isinstance(option, click.Option) and not option.hidden and not any(flag in said for flag in option.opts)
    }
    # Modes have their own test. The flags in `manners` control the command, not the service's spec.
    manners = {
        "--detach", "--timeout", "--quiet", "--format", "--with-registry-auth", "--no-resolve-image", "--isolation",
    }  # fmt: skip
    others = {"--mode", "--replicas", "--max-concurrent", "--env-file", "--health-timeout", "--health-start-interval"}
    assert untested - manners - others == {"--rollback-parallelism", "--rollback-delay", "--rollback-order",
                                           "--rollback-max-failure-ratio", "--update-monitor"}  # fmt: skip


@pytest.mark.parametrize(
    ("argv", "mode"),
    [
        ("", "replicated { replicas: 1 }"),
        ("--replicas 0", "replicated { replicas: 0 }"),
        ("--mode global", "global { }"),
        ("--mode replicated-job", "replicated_job { total_completions: 1 max_concurrent: 1 }"),
        ("--mode replicated-job --replicas 5", "replicated_job { total_completions: 5 max_concurrent: 5 }"),
        (
            "--mode replicated-job --replicas 5 --max-concurrent 2",
            "replicated_job { total_completions: 5 max_concurrent: 2 }",
        ),
        ("--mode GLOBAL-JOB", "global_job { }"),
    ],
)
def test_modes(argv: str, mode: str) -> None:
    assert created(*argv.split()) == spec("", mode)


def test_flags_after_the_image_are_container_arguments() -> None:
    flags = create.make_context("create", ["--name", "web", "busybox", "ls", "--name", "-l", "--", "-x"]).params
    assert flags["arguments"] == ("ls", "--name", "-l", "--", "-x")
    assert flags["name"] == "web"


def test_env_overrides_env_files_and_bare_names_inherit_from_the_environment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MINE", "yes")
    monkeypatch.delenv("NOT_MINE", raising=False)
    file = tmp_path / "env"
    file.write_text("# a comment\nA=1\n\n  B=two words\nMINE\nNOT_MINE\n")
    made = created("--env-file", str(file), "--env", "A=2", "--env", "MINE")
    assert list(made.task.container.env) == ["B=two words", "MINE=yes", "A=2"]
    file.write_text("LEVEL=5\r\n", "utf-8-sig")
    assert list(created("--env-file", str(file)).task.container.env) == ["LEVEL=5"]
    file.write_bytes(b"A=\xff\xfe")
    with pytest.raises(InvalidInput, match=r"invalid --env-file: .*/env:1: it is not text in UTF-8"):
        created("--env-file", str(file))


@pytest.mark.parametrize(
    ("text", "ports"),
    [
        ("127.0.0.1:8080:80", [("127.0.0.1", 8080, 80)]),
        ("0.0.0.0:8080:80", [("", 8080, 80)]),
        ("[::1]:8080:80", [("::1", 8080, 80)]),
        ("target=80,published=8080,host-ip=10.0.0.5", [("10.0.0.5", 8080, 80)]),
        ("80-82:8080", [("", 80, 8080), ("", 81, 8080), ("", 82, 8080)]),
    ],
)
def test_publish_accepts_a_host_address_and_a_range_with_one_target(
    text: str, ports: list[tuple[str, int, int]]
) -> None:
    made = created("-p", text).endpoint.ports
    assert [(port.host_address, port.published_port, port.target_port) for port in made] == ports


BAD = [
    ("--mode single", "invalid --mode 'single': one of replicated, global, replicated-job, global-job is needed"),
    (
        "--mode globl",
        "invalid --mode 'globl': one of replicated, global, replicated-job, global-job is needed; did you",
    ),
    ("--replicas -1", "invalid --replicas -1: it cannot be negative"),
    ("--mode global --replicas 2", "--replicas can only be used with --mode replicated or replicated-job, not global"),
    ("--max-concurrent 2", "--max-concurrent can only be used with --mode replicated-job, not replicated"),
    ("--limit-cpu x", "invalid --limit-cpu 'x': a number of CPUs such as 0.5 or 2 is needed"),
    ("--limit-cpu nan", "invalid --limit-cpu 'nan': a number of CPUs"),
    ("--limit-memory 64q", "invalid --limit-memory '64q': a size such as 512k, 64m or 1g is needed"),
    ("--limit-pids=-1", "invalid --limit-pids -1: it cannot be negative"),
    ("--oom-score-adj 99999999999", "invalid --oom-score-adj 99999999999: the number is too large"),
    ("--memory-swappiness 101", "invalid --memory-swappiness 101: 0 to 100 is needed"),
    ("--restart-condition always", "invalid --restart-condition 'always': one of any, on-failure, none is needed"),
    ("--restart-delay 5", "invalid --restart-delay '5': a duration such as 10s, 1m30s or 500ms is needed"),
    ("--restart-delay 9999999d", "invalid --restart-delay '9999999d': a duration cannot exceed 292 years"),
    ("--update-order first", "invalid --update-order 'first': one of stop-first, start-first is needed"),
    ("--update-max-failure-ratio 2", "invalid --update-max-failure-ratio 2.0: a share from 0 to 1 is needed"),
    ("--env =x", "invalid --env '=x': KEY=VALUE or KEY is needed"),
    ("--label =x", "invalid --label '=x': KEY=VALUE is needed"),
    ("--publish 80:", "invalid --publish '80:': [[ADDRESS:]PUBLISHED:]TARGET[/tcp|udp|sctp] is needed"),
    ("--publish 70000:80", "invalid --publish '70000:80': '70000' is not a port from 0 to 65535"),
    ("--publish 1-2:1-3", "invalid --publish '1-2:1-3': both ranges of ports must have the same length"),
    ("--publish target=80,mode=both", "invalid --publish 'target=80,mode=both': the mode 'both' is not one of ingress"),
    (
        "--publish target=80,publish=1",
        "invalid --publish 'target=80,publish=1': the key 'publish' is not known; did you",
    ),
    ("--mount type=bind,target=/b", "invalid --mount 'type=bind,target=/b': a bind mount needs source=PATH"),
    ("--mount type=disk,target=/b", "invalid --mount 'type=disk,target=/b': the type 'disk' is not one of bind"),
    (
        "--mount type=bind,src=/a,dst=/b,bind-recursive=disable",
        "invalid --mount 'type=bind,src=/a,dst=/b,bind-recursive=disable': bind-recursive=disable is not one of",
    ),
    ("--mount target=b", "invalid --mount 'target=b': the target 'b' must be an absolute path in the container"),
    ("--mount type=tmpfs,target=/b,volume-nocopy", "invalid --mount 'type=tmpfs,target=/b,volume-nocopy': volume-… op"),
    ("--network name=", "invalid --network 'name=': 'name=' must be key=value"),
    ("--secret source=", "invalid --secret 'source=': 'source=' must be key=value"),
    ("--config mode=9,source=c", "invalid --config 'mode=9,source=c': '9' is not an octal mode such as 0444"),
    ("--device fuse", "invalid --device 'fuse': HOST-PATH[:CONTAINER-PATH][:rwm] is needed"),
    ("--device /dev/fuse:rx", "invalid --device '/dev/fuse:rx': HOST-PATH"),
    ("--device /dev/fuse:", "invalid --device '/dev/fuse:': HOST-PATH"),
    ("--ulimit nofile", "invalid --ulimit 'nofile': NAME=SOFT[:HARD] is needed"),
    ("--ulimit nofile=2:1", "invalid --ulimit 'nofile=2:1': the soft limit must not be above the hard one"),
    ("--host db", "invalid --host 'db': HOST:ADDRESS is needed"),
    ("--host db:[::1", "invalid --host 'db:[::1': HOST:ADDRESS is needed"),
    ("--mount src=,target=/b", "invalid --mount 'src=,target=/b': 'src=' must be key=value"),
    ("--mount type=tmpfs,target=/b,tmpfs-size=0.001", "invalid --mount '0.001': that is less than a byte"),
    (
        "--mount type=bind,src=/a,dst=/b,bind-recursive=writable",
        "invalid --mount 'type=bind,src=/a,dst=/b,bind-recursive=writable': mount /b: it is writable as a",
    ),
    ("--dns one.one", "invalid --dns 'one.one': an IP address is needed"),
    ("--cap-add net-admin", "invalid --cap-add 'net-admin': a name like CAP_NET_ADMIN, or ALL, is needed"),
    ("--constraint node.role=manager", "invalid --constraint 'node.role=manager': KEY==VALUE or KEY!=VALUE is needed"),
    ("--placement-pref zone", "invalid --placement-pref 'zone': spread=node.labels.KEY or"),
    ("--generic-resource gpu", "invalid --generic-resource 'gpu': KIND=COUNT is needed"),
    ("--entrypoint 'x", 'invalid --entrypoint "\'x": it cannot be split into words (no closing quotation)'),
    ("--no-healthcheck --health-cmd x", "--no-healthcheck conflicts with --health-cmd"),
    ("--health-retries=-1", "invalid --health-retries -1: it cannot be negative"),
    ("--ulimit nofile=99999999999999999999", "invalid --ulimit nofile=99999999999999999999: the number is too large"),
    ("--sysctl a", "invalid --sysctl 'a': KEY=VALUE is needed"),
    ("--log-opt a", "invalid --log-opt 'a': KEY=VALUE is needed"),
]


@pytest.mark.parametrize(("argv", "said"), BAD)
def test_an_invalid_value_is_one_line_with_flag_value_and_allowed_values(argv: str, said: str) -> None:
    with pytest.raises(InvalidInput) as caught:
        created(*argv.split())
    assert str(caught.value).startswith(said)
    assert "\n" not in str(caught.value)
    assert caught.value.status == 125


@pytest.mark.parametrize("flag", ["--replicas", "--gpus"])
def test_an_integer_overflow_is_a_usage_error(flag: str) -> None:
    with pytest.raises(ValueError) as caught:  # noqa: PT011
        created(flag, "99999999999999999999")
    assert describe(caught.value) == ("flota: the number 99999999999999999999 is too large or too small", 125)


def test_an_argument_that_is_not_utf8_is_a_usage_error() -> None:
    with pytest.raises(UnicodeEncodeError) as caught:
        created("--env", "A=\udcff")
    assert describe(caught.value) == ("flota: an argument, a variable or a file name is not valid UTF-8", 125)


def test_an_overflow_error_names_the_flag() -> None:
    with pytest.raises(InvalidInput, match=r"invalid --health-retries \d+: the number is too large"):
        created("--health-retries", "99999999999999999999")


def test_labels_have_no_blanks_in_their_keys() -> None:
    with pytest.raises(InvalidInput, match="without blanks in KEY"):
        created("--label", "a b=1")


def test_hosts_and_sysctls_are_removed_by_name() -> None:
    text = """
    task { container {
      hosts: "10.0.0.5 db" hosts: "10.0.0.6 db" hosts: "host-gateway node" sysctls { key: "a.b" value: "1" }
    } }
    """
    before = text_format.Parse(text, ServiceSpec())
    assert list(changed_spec(before, {"host_rm": ["db"]}, {}).task.container.hosts) == ["host-gateway node"]
    left = changed_spec(before, {"host_rm": ["db:10.0.0.5", "node:host-gateway"], "sysctl_rm": ["a.b=1"]}, {})
    assert (list(left.task.container.hosts), dict(left.task.container.sysctls)) == (["10.0.0.6 db"], {})


BEFORE = """
annotations { name: "web" labels { key: "a" value: "1" } labels { key: "b" value: "2" } }
update { parallelism: 3 }
endpoint { ports { target_port: 80 published_port: 8080 } ports { target_port: 443 published_port: 8443 } }
task {
  container {
    env: "A=1" env: "B=2" args: "old" user: "me"
    mounts { type: TYPE_TMPFS target: "/t" } hosts: "10.0.0.5 db" capability_add: "CAP_NET_ADMIN"
    secrets { secret_id: "s1" secret_name: "key" file { name: "key" } }
    healthcheck { test: "NONE" }
  }
  networks { target: "n1" } networks { target: "n2" }
  placement { constraints: "node.role == worker" constraints: "node.labels.a==b" }
  resources { reservations { generic { kind: "gpu" count: 1 } } }
}
"""


@pytest.mark.parametrize(
    ("argv", "read"),
    [
        ("--image busybox:2", lambda s: s.task.container.image == "busybox:2"),
        ("--args 'new|args'", lambda s: list(s.task.container.args) == ["new|args"]),
        ("--label-add a=x --label-rm b", lambda s: dict(s.annotations.labels) == {"a": "x"}),
        ("--env-add B=3 --env-add C=4 --env-rm A", lambda s: list(s.task.container.env) == ["B=3", "C=4"]),
        ("--publish-rm 80", lambda s: [each.target_port for each in s.endpoint.ports] == [443]),
        (
            "--publish-add 9090:80 --publish-rm 443/tcp",
            lambda s: {(p.published_port, p.target_port) for p in s.endpoint.ports} == {(8080, 80), (9090, 80)},
        ),
        ("--mount-rm /t", lambda s: not s.task.container.mounts),
        (
            "--mount-add type=tmpfs,target=/t,tmpfs-size=1k",
            lambda s: [m.tmpfs_size_bytes for m in s.task.container.mounts] == [1024],
        ),
        ("--secret-rm key", lambda s: not s.task.container.secrets),
        (
            "--secret-add source=other,target=key",
            lambda s: [each.secret_name for each in s.task.container.secrets] == ["other"],
        ),
        ("--network-rm front --network-add back", lambda s: [each.target for each in s.task.networks] == ["n2", "n3"]),
        ("--constraint-rm node.role==worker", lambda s: list(s.task.placement.constraints) == ["node.labels.a==b"]),
        ("--host-rm db:10.0.0.5", lambda s: not s.task.container.hosts),
        (
            "--cap-drop NET_ADMIN",
            lambda s: not s.task.container.capability_add and not s.task.container.capability_drop,
        ),
        ("--generic-resource-rm gpu", lambda s: not s.task.resources.reservations.generic),
        ("--health-cmd true", lambda s: list(s.task.container.healthcheck.test) == ["CMD-SHELL", "true"]),
        ("--user=", lambda s: s.task.container.user == ""),
        ("--force", lambda s: s.task.force_update == 1),
        ("--replicas 7", lambda s: s.replicated.replicas == 7),
        ("--update-delay 1s", lambda s: (s.update.parallelism, s.update.delay.seconds) == (3, 1)),
        ("--read-only --no-init", lambda s: s.task.container.read_only),
        ("--no-new-privileges", lambda s: s.task.container.no_new_privileges),
    ],
)
def test_each_update_flag_changes_its_spec_field(argv: str, read: Any) -> None:
    import shlex

    before = spec(BEFORE)
    kept = before.SerializeToString(deterministic=True)
    after = updated(before, *shlex.split(argv), networks={"front": "n1", "back": "n3"})
    assert read(after), after
    assert before.SerializeToString(deterministic=True) == kept, "the spec that was read is not changed"


def test_a_bind_source_may_be_relative_to_the_working_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    for typed, source in ((".", tmp_path), ("./data", tmp_path / "data"), ("../data", tmp_path.parent / "data")):
        mounts = created("--mount", f"type=bind,source={typed},target=/data").task.container.mounts
        assert [mount.source for mount in mounts] == [str(source)]


def test_update_without_flags_changes_nothing() -> None:
    assert updated(spec(BEFORE)) == spec(BEFORE)


@pytest.mark.parametrize(
    ("argv", "said"),
    [
        ("--mount-rm /x", "--mount-rm '/x': the service does not have it"),
        ("--network-rm x", "--network-rm 'x': the service does not have it"),
        ("--max-concurrent 1", "--max-concurrent can only be used with replicated-job mode"),
        ("--replicas=-1", "invalid number of replicas -1: it cannot be negative"),
    ],
)
def test_invalid_updates_are_refused(argv: str, said: str) -> None:
    with pytest.raises(InvalidInput, match=f"^{said}$"):
        updated(spec(BEFORE), *argv.split())


def test_changing_the_log_driver_drops_the_old_options() -> None:
    before = spec(in_task('log_driver { name: "loki" options { key: "loki-url" value: "http://h" } }'))
    after = updated(before, "--log-driver", "gelf", "--log-opt", "gelf-address=udp://h:1").task.log_driver
    assert (after.name, dict(after.options)) == ("gelf", {"gelf-address": "udp://h:1"})
    again = updated(before, "--log-driver", "loki", "--log-opt", "tag=x").task.log_driver
    assert dict(again.options) == {"loki-url": "http://h", "tag": "x"}
