"""The table of `bench.updates` that counts failed and repeated requests in each kind of planned change.

gunicorn and node each run with one and with three replicas, with default settings, on the two workers of one lab. All
four services change at the same time, while a task on the manager sends requests over all four paths. The tasks mount
this machine's /usr, which must have Debian's python3 and nodejs. gunicorn and nginx come from Debian's packages.
The programs append the path of each POST to one file, which shows the requests that were executed twice.
"""

import os
import shutil
import subprocess
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

import grpc

from bench import new_swarm
from bench.notes import note
from bench.updates import load
from bench.workload import until
from flota.lab import Lab
from flota.v1.control_pb2 import ListServicesRequest
from flota.v1.control_pb2_grpc import ControlStub
from tests.cluster.shared_folders import unbound_source

PATHS = ("route", "port", "address", "nginx")
# Name → program, replicas, published port.
SERVICES = {
    "gunicorn-1": ("gunicorn", 1, 8001),
    "gunicorn-3": ("gunicorn", 3, 8002),
    "node-1": ("node", 1, 8003),
    "node-3": ("node", 3, 8004),
}
_WORKERS = ("w1", "w2")
_COMMANDS = {
    "gunicorn": ("/usr/bin/python3", "-m", "gunicorn", "--bind", "0.0.0.0:80", "--chdir", "/srv", "app:app"),
    "node": ("/usr/bin/node", "/srv/app.js"),
}
_FILES = {
    "app.py": """def app(environ, start):
    if environ['REQUEST_METHOD'] == 'POST':
        with open('/executed', 'a') as file:
            file.write(environ['PATH_INFO'] + '\\n')
    start('200 OK', [('Content-Length', '0')])
    return []""",
    "app.js": """const server = require('http').createServer((request, response) => {
    if (request.method === 'POST') require('fs').appendFileSync('/executed', request.url + '\\n');
    response.end('hello');
}).listen(80);
process.on('SIGTERM', () => server.close());""",
    "nginx.conf": """daemon off; master_process off; user root; pid /nginx.pid; events {}
http {
    access_log off; resolver 127.0.0.11 ipv6=off;
    server { listen 80; location / { proxy_pass http://$host; } }
}""",
}
_NGINX = "mkdir -p /var/lib/nginx; exec /srv/usr/sbin/nginx -e stderr -c /srv/nginx.conf"
_HAPROXY = Path(__file__).parents[2] / ".cache/haproxy"

# Change → SERVICE/PATH → outcome → requests. The outcomes are those of load.py, and `twice`.
type Results = dict[str, dict[str, Counter[str]]]


def measure() -> Results:
    """Run every change under load. Raises LabError, RuntimeError, TimeoutError."""
    os.environ["PATH"] += f":{_HAPROXY}"
    results: Results = {}
    with tempfile.TemporaryDirectory(dir="/var/tmp") as name:
        folder = Path(name)
        _prepare(folder)
        with new_swarm.up(f"b{os.getpid()}", managers=1, workers=len(_WORKERS)) as lab:
            _deploy(lab, folder)
            start = time.time()
            for change in _changes(lab):
                # A task that gets traffic too early fails requests after the command has ended.
                time.sleep(2)
                results[change] = _outcomes(folder / "log", start)
                for label in _repeated(folder / "executed", start):
                    results[change][label]["twice"] += 1
                note(f"{change}: {time.time() - start:.0f} s, {dict(sum(results[change].values(), Counter[str]()))}")
                start = time.time()
    return results


def table(results: Results) -> str:
    """Failed requests of all requests, by change, service and path, and the requests that were executed twice."""
    lines = [f"{'change':<12}{'service':<12}" + "".join(f"{path:>12}" for path in PATHS) + f"{'twice':>8}"]
    for change, cells in results.items():
        for service in SERVICES:
            counts = [cells[f"{service}/{path}"] for path in PATHS]
            twice = sum(count["twice"] for count in counts)
            texts = (f"{count['sent'] - count['ok']} of {count['sent']}" for count in counts)
            lines.append(f"{change:<12}{service:<12}" + "".join(f"{text:>12}" for text in texts) + f"{twice:>8}")
    return "\n".join(lines)


def _prepare(folder: Path) -> None:
    if not Path(_COMMANDS["node"][0]).exists():
        raise RuntimeError("node is missing: apt-get install nodejs")
    download = ["apt-get", "download", "nginx", "python3-gunicorn", "python3-pkg-resources", "python3-packaging"]
    done = subprocess.run(download, cwd=folder, capture_output=True, text=True, check=False, timeout=300)
    if done.returncode:
        raise RuntimeError(f"apt-get download: {done.stderr.strip()}")
    for package in folder.glob("*.deb"):
        subprocess.run(["dpkg-deb", "--extract", package, folder], check=True, timeout=60)
    for name, text in {**_FILES, "log": "", "executed": ""}.items():
        (folder / name).write_text(text)
    shutil.copy(load.__file__, folder / "load.py")


def _deploy(lab: Lab, folder: Path) -> None:
    """Create the services, nginx and the client, and wait until every path answers."""
    manager = lab.nodes["m1"]
    manager.flota("network", "create", "--driver", "overlay", "app")
    libraries = filter(os.path.exists, ("/usr", "/lib", "/lib64"))
    common = [f"--mount=type=bind,source={path},target={path},readonly" for path in libraries]
    common += [f"--mount=type=bind,source={folder},target=/srv,readonly", "--network=app"]
    common.append("--env=PYTHONPATH=/srv/usr/lib/python3/dist-packages")

    def create(name: str, role: str, *arguments: str) -> None:
        manager.flota("service", "create", "-d", "--name", name, f"--constraint=node.role=={role}", *common, *arguments)

    executed = f"--mount=type=bind,source={unbound_source(folder / 'executed')},target=/executed"
    targets = []
    for name, (program, replicas, port) in SERVICES.items():
        flags = f"--replicas={replicas}", f"--publish={port}:80", f"--route={name}.test"
        create(name, "worker", *flags, executed, "busybox", *_COMMANDS[program])
        targets += [
            f"{name}/route,{manager.address},80,{name}.test",
            f"{name}/port,{manager.address},{port},{name}",
            f"{name}/address,{name},80,{name}",
            f"{name}/nginx,nginx,80,{name}",
        ]
    create("nginx", "manager", "busybox", "sh", "-c", _NGINX)
    log = f"--mount=type=bind,source={folder}/log,target=/log"
    create("client", "manager", log, "busybox", "/usr/bin/python3", "/srv/load.py", "/log", *targets)
    deadline = time.time() + 120
    while (start := time.time()) < deadline:
        time.sleep(5)
        cells = _outcomes(folder / "log", start)
        if len(cells) == len(targets) and all(count["sent"] == count["ok"] for count in cells.values()):
            return
    raise TimeoutError(f"not every path answers: {dict(cells)}")


def _changes(lab: Lab) -> Iterator[str]:
    """Make one change after another, and yield its name when it has ended."""
    flota = lab.nodes["m1"].flota

    def for_each_service(*command: str) -> None:
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda name: flota("service", *command, name), SERVICES))

    for_each_service("update", "--env-add", "VERSION=2")
    yield "update"
    for_each_service("rollback")
    yield "rollback"
    for_each_service("update", "--force")
    yield "restart"
    for change, added in (("scale up", 1), ("scale down", 0)):
        flota("service", "scale", *(f"{name}={replicas + added}" for name, (_, replicas, _) in SERVICES.items()))
        yield change
    for node in _WORKERS:
        flota("node", "update", "--availability", "drain", "--wait", node)
        flota("node", "update", "--availability", "active", node)
    yield "drain"
    flota("service", "rebalance", *SERVICES)
    _wait_for_rebalance(lab)
    yield "rebalance"
    _reboot(lab, _WORKERS)
    yield "reboot"
    # The load is constant, so the target changes: first it needs the maximum of replicas, then the minimum.
    for target, added in ((load.RATE / 10, 1), (load.RATE * 10, 0)):
        for name, (_, replicas, _) in SERVICES.items():
            limits = f"--replicas-min={replicas}", f"--replicas-max={replicas + 1}", "--scale-down-after=10s"
            flota("service", "update", "--detach", f"--target-requests={target}", *limits, name)
        _wait_for_replicas(lab, added)
    yield "autoscaling"


def _wait_for_rebalance(lab: Lab) -> None:
    with grpc.insecure_channel(lab.nodes["m1"].host, [("grpc.default_authority", "localhost")]) as channel:

        def is_balanced() -> bool:
            services = ControlStub(channel).ListServices(ListServicesRequest(), timeout=20).services
            return not any(service.HasField("rebalance_asked") for service in services)

        if until(is_balanced) is None:
            raise TimeoutError("the rebalance did not end")


def _reboot(lab: Lab, nodes: Sequence[str]) -> None:
    """Run a rolling reboot. A lab's reboot command only switches a node off, so start each again."""
    with ThreadPoolExecutor(1) as pool:
        command = pool.submit(lab.nodes["m1"].flota, "node", "reboot", *nodes, timeout=600)
        while not wait([command], timeout=0.5).done:
            for node in nodes:
                if not lab.nodes[node].running:
                    lab.start(node)
        command.result()


def _wait_for_replicas(lab: Lab, added: int) -> None:
    """Wait until each service runs `added` replicas more than it was created with."""
    wanted = {f"{name} {replicas + added}/{replicas + added}" for name, (_, replicas, _) in SERVICES.items()}

    def is_scaled() -> bool:
        listing = lab.nodes["m1"].flota("service", "ls", "--format", "{{.Name}} {{.Replicas}}")
        return all(line in listing for line in wanted)

    if until(is_scaled) is None:
        raise TimeoutError(f"autoscaling did not reach {', '.join(sorted(wanted))}")


def _repeated(executed: Path, start: float) -> Iterator[str]:
    """Yield the label of each request since `start` that was executed more than once."""
    for path, count in Counter(executed.read_text().splitlines()).items():
        _, sent_at, label = path.split("/", 2)
        if count > 1 and float(sent_at) >= start:
            yield label


def _outcomes(log: Path, start: float) -> dict[str, Counter[str]]:
    """Wait for the requests that have been sent since `start`, and count them."""
    end = time.time()
    while True:
        cells: dict[str, Counter[str]] = defaultdict(Counter)
        for sent_at, label, outcome in map(str.split, log.read_text().split("\n")[:-1]):
            if start <= float(sent_at) < end:
                cells[label][outcome] += 1
        have_ended = all(count.total() == 2 * count["sent"] for count in cells.values())
        if have_ended or time.time() > end + load.TIMEOUT:
            return cells
        time.sleep(0.5)
