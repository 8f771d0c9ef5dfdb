"""Equivalent Compose keys and command-line flags are either both accepted or both refused.

The spec built from the flags also goes through the managers' validation, as it does in a swarm.
"""

import shlex

import pytest

from flota.cli.commands.service_create import create
from flota.cli.service.flags import spec_of_flags
from flota.manager.operations.rules import check_service
from flota.rpc.errors import FlotaError
from flota.stacks.errors import ComposeError
from flota.terminal.failures import BadFlag
from tests.unit.stacks.helpers import stack

TAKEN = ""
LONG = "x" * 40_000
ON_NETWORK = "--network name=n,"

# The service's Compose keys, the equivalent flags, and the key that the file's error names.
SERVICES = [
    # Capabilities, signals, limits, kernel parameters.
    ("cap_add: [NET_]", "--cap-add NET_", "cap_add[0]"),
    ("cap_add: [net_admin]", "--cap-add net_admin", TAKEN),
    ("cap_drop: [ALL]", "--cap-drop ALL", TAKEN),
    ("stop_signal: SIGNOPE", "--stop-signal SIGNOPE", "stop_signal"),
    ("stop_signal: SIGRTMIN+3", "--stop-signal SIGRTMIN+3", TAKEN),
    ("ulimits: {files: 5}", "--ulimit files=5", "ulimits.files"),
    ("ulimits: {nofile: {soft: 9, hard: 5}}", "--ulimit nofile=9:5", "ulimits.nofile"),
    ("sysctls: {somaxconn: 5}", "--sysctl somaxconn=5", "sysctls.somaxconn"),
    ("sysctls: {net.core.somaxconn: 5}", "--sysctl net.core.somaxconn=5", TAKEN),
    ("oom_score_adj: 1001", "--oom-score-adj 1001", "oom_score_adj"),
    # The container.
    ("hostname: my_db", "--hostname my_db", TAKEN),
    ("hostname: 'web-{{.Task.Slot}}'", "--hostname web-{{.Task.Slot}}", TAKEN),
    ("working_dir: srv", "--workdir srv", "working_dir"),
    ("devices: ['/dev/../fuse']", "--device /dev/../fuse", "devices[0]"),
    ("extra_hosts: ['db:10.0.0.300']", "--host db:10.0.0.300", "extra_hosts[0]"),
    ("extra_hosts: ['db:10.0.0.3']", "--host db:10.0.0.3", TAKEN),
    ("healthcheck: {test: x, interval: 1us}", "--health-cmd x --health-interval 1us", "healthcheck.interval"),
    (f"labels: {{a: {LONG}, b: {LONG}}}", f"--container-label a={LONG} --container-label b={LONG}", "labels"),
    (f"deploy: {{labels: {{a: {LONG}, b: {LONG}}}}}", f"--label a={LONG} --label b={LONG}", "deploy.labels"),
    ("logging: {options: {max-sise: 1m}}", "--log-opt max-sise=1m", "logging.options.max-sise"),
    ("logging: {driver: awslogs}", "--log-driver awslogs", "logging.driver"),
    # Mounts.
    (
        "volumes: [{type: volume, source: data, target: /x, volume: {subpath: ../y}}]",
        "--mount source=data,target=/x,volume-subpath=../y",
        "volumes[0]",
    ),
    (
        "volumes: [{type: volume, source: data, target: /x, volume: {subpath: /y}}]",
        "--mount source=data,target=/x,volume-subpath=/y",
        "volumes[0]",
    ),
    (
        "volumes: [{type: volume, source: data, target: /x, volume: {subpath: y/z}}]",
        "--mount source=data,target=/x,volume-subpath=y/z",
        TAKEN,
    ),
    ("volumes: [/x, /y/../x]", "--mount target=/x --mount target=/y/../x", "volumes[1]"),
    ("volumes: ['/x:ro']", "--mount target=/x,readonly", "volumes[0]"),
    # Networks.
    ("networks: {n: {ipv4_address: 10.0.0.7}}", f"{ON_NETWORK}ip=10.0.0.7", TAKEN),
    ("networks: {n: {driver_opts: {stable-address: ''}}}", f"{ON_NETWORK}driver-opt=stable-address", TAKEN),
    (
        "networks: {n: {driver_opts: {stable-address: ''}}}, deploy: {update_config: {order: start-first}}",
        f"{ON_NETWORK}driver-opt=stable-address --update-order start-first",
        "deploy.update_config.order",
    ),
    (
        "networks: {n: {driver_opts: {stable-address: ''}}}, deploy: {mode: global}",
        f"{ON_NETWORK}driver-opt=stable-address --mode global",
        "networks.n.driver_opts",
    ),
    # Published ports.
    (
        "ports: [{target: 53, published: 53, protocol: udp, x-proxy-protocol: v2}]",
        "--publish target=53,published=53,protocol=udp,proxy-protocol=v2",
        "ports[0].x-proxy-protocol",
    ),
    (
        "ports: [{target: 80, x-proxy-protocol: v2}, {target: 4176, x-proxy-protocol: v2}]",
        "--publish target=80,proxy-protocol=v2 --publish target=4176,proxy-protocol=v2",
        "ports[1].target",
    ),
    ("ports: ['80:80', '80:81']", "--publish 80:80 --publish 80:81", "ports[1]"),
    ("ports: ['80:80', '80:80/udp']", "--publish 80:80 --publish 80:80/udp", TAKEN),
    ("ports: ['80:80'], deploy: {endpoint_mode: dnsrr}", "--publish 80:80 --endpoint-mode dnsrr", "ports"),
    (
        "ports: [{target: 80, published: 80, mode: host}], deploy: {endpoint_mode: dnsrr}",
        "--publish target=80,published=80,mode=host --endpoint-mode dnsrr",
        TAKEN,
    ),
    # Resources.
    ("deploy: {resources: {limits: {cpus: 0.0001}}}", "--limit-cpu 0.0001", "deploy.resources.limits.cpus"),
    ("deploy: {resources: {limits: {memory: 1m}}}", "--limit-memory 1m", "deploy.resources.limits.memory"),
    ("memswap_limit: 9m", "--memory-swap 9m", "memswap_limit"),
    ("mem_limit: 9m, memswap_limit: 8m", "--limit-memory 9m --memory-swap 8m", "memswap_limit"),
    ("mem_swappiness: 101", "--memory-swappiness 101", "mem_swappiness"),
    # Placement and replicas.
    (
        "deploy: {placement: {constraints: ['a==b']}}",
        "--constraint a==b",
        "deploy.placement.constraints[0]",
    ),
    ("deploy: {placement: {constraints: ['node.role == worker']}}", "--constraint 'node.role == worker'", TAKEN),
    ("deploy: {replicas: 1000001}", "--replicas 1000001", "deploy.replicas"),
    ("x-flota: {rebalance: always}, deploy: {mode: global}", "--rebalance always --mode global", "x-flota.rebalance"),
    # Updates.
    (
        "deploy: {update_config: {max_failure_ratio: 2}}",
        "--update-max-failure-ratio 2",
        "deploy.update_config.max_failure_ratio",
    ),
    (
        "deploy: {mode: global-job, update_config: {}}",
        "--mode global-job --update-order stop-first",
        "deploy.update",
    ),
]


def said_in_a_file(keys: str) -> str:
    """Return the error for these Compose keys, or "" if they are accepted."""
    text = f"services:\n  web:\n    {{image: busybox, {keys}}}\nnetworks: {{n: }}\nvolumes: {{data: }}"
    try:
        check_service(stack(text).services[0])
    except ComposeError as error:
        return str(error)
    return TAKEN


def said_in_flags(words: str) -> str:
    """Return the CLI's or the managers' error for these flags, or "" if they are accepted."""
    flags = create.make_context("create", ["--name", "web", *shlex.split(words), "busybox"]).params
    image, arguments = flags.pop("image"), flags.pop("arguments")
    try:
        check_service(spec_of_flags(image, arguments, flags))
    except (BadFlag, FlotaError) as error:
        return str(error)
    return TAKEN


@pytest.mark.parametrize(("keys", "flags", "key"), SERVICES, ids=[keys[:60] for keys, _, _ in SERVICES])
def test_files_flags_and_managers_agree(keys: str, flags: str, key: str) -> None:
    refused = said_in_a_file(keys)
    assert bool(refused) == bool(said_in_flags(flags)) == bool(key), (refused, said_in_flags(flags))
    if key:
        assert refused.startswith(f"c.yml:3: services.web.{key}")
        assert "\n" not in refused
