"""Deploy time for a one-line change, compared with Docker Swarm.

    python -m bench.images.deploy [--only SIDE] [--rounds 3]

Three nodes run three replicas of a web server. The image has a dependency layer of 30,000 small files and 2,000
application files. Each round changes one line, deploys, and ends when every replica serves the new line. flota and
Docker use the same files and update all replicas at once. Docker builds with BuildKit and pushes to a registry on a
fourth machine. The last rows repeat the push after the repository has grown by a second service, which does not change.
Needs root, git and docker-registry.

flota deploys with `stack deploy --build`, and from `git push` with a webhook. The latter includes `git add`, `commit`
and `push`, and the git server shares the cores. A changed file costs the leader about 340 µs, and a file of an
unchanged context 24 µs, mostly in git.
"""

import argparse
import hmac
import http.client
import json
import os
import random
import signal
import ssl
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

from bench import new_swarm
from bench.comparison import newest_docker
from bench.comparison.newest_docker import daemon_command
from bench.docker_swarm import DockerNode, root_file_system
from bench.images.registry_lab import REGISTRY, lab_with_registry
from bench.notes import note
from bench.processor import children_seconds
from bench.workload import until
from flota.lab import Lab, LabError, LabNode

_NODES, _PORT, _DASHBOARD_PORT = 3, 8080, 8443
_LIMIT = 900.0
_WEBHOOK_SECRET = "bench"
_DOCKERFILE = """\
FROM scratch
ADD base.tar /
COPY install.sh packages /
RUN ["/bin/busybox", "sh", "/install.sh"]
COPY src /src
CMD ["/bin/busybox", "httpd", "-f", "-p", "80", "-h", "/src"]
"""
# Writes files of 0.2 to 4 kB, ten in a directory, as a package manager would.
_INSTALL = """\
export PATH=/bin
busybox seq 0 %(directories)d | busybox sed 's,^,/node_modules/,' | busybox xargs busybox mkdir -p
busybox awk '{ for (n = 0; n < %(files)d; n++) {
    file = "/node_modules/" int(n / 10) "/" n ".js"
    print substr($0, 1 + int(rand() * (length($0) - 4000)), 200 + int(rand() * 3800)) > file
    close(file)
} }' /packages
"""
_COMPOSE = f"""\
version: "3.8"
services:
  web:
    image: {REGISTRY}/app:latest
    build: .
    stop_grace_period: 0s
    ports: [{{target: 80, published: {_PORT}, mode: host}}]
    deploy:
      mode: global
      update_config: {{parallelism: 0, monitor: 1s}}
"""
ROWS = {
    "build": "the first build alone",
    "first": "the first deploy, with its build",
    "change": "one changed line → all replicas serve it",
    "push": "the same from git push, with a webhook",
    "push cpu": "  CPU time of git and flota.checkout",
    "large": "the same with the --others files in git",
    "large cpu": "  CPU time of git and flota.checkout",
    "many": "the same if all --own files change",
    "many cpu": "  CPU time of git and flota.checkout",
}


class Application:
    """The project in `directory`, and the replicas that serve it."""

    def __init__(self, directory: Path, dependencies: int, own: int, others: int) -> None:
        self.directory, self._own, self._others = directory, own, others
        self._line = ""
        self._chance = chance = random.Random(0)
        (directory / "install.sh").write_text(_INSTALL % {"files": dependencies, "directories": dependencies // 10})
        (directory / "packages").write_text(chance.randbytes(50_000).hex())
        self.rewrite()
        (directory / "base.tar").write_bytes(root_file_system())
        (directory / "Dockerfile").write_text(_DOCKERFILE)
        (directory / "compose.yml").write_text(_COMPOSE)
        (directory / ".dockerignore").write_text(".git\nother\n")

    def rewrite(self) -> None:
        """Give all of the application's files new content."""
        self._write("src", self._own)

    def add_other_service(self) -> None:
        """Add a service without replicas, whose build context has the other files."""
        self._write("other", self._others)
        (self.directory / "other/Dockerfile").write_text("FROM scratch\nCOPY 0 /\n")
        (self.directory / "compose.yml").write_text(_COMPOSE + "  other: {build: other, deploy: {replicas: 0}}\n")

    def _write(self, folder: str, count: int) -> None:
        for number in range(count):
            path = self.directory / f"{folder}/{number // 20}/{number}.js"
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(self._chance.randbytes(self._chance.randrange(100, 2000)).hex().encode())

    def change(self) -> None:
        """Change the line that the replicas serve."""
        self._line = f"{time.time_ns()}\n"
        (self.directory / "src/line").write_text(self._line)

    def deploy(self, nodes: list[LabNode], script: str, then: Callable[[], None] = lambda: None) -> float:
        """Run a script on the first node. Returns the seconds until all replicas are updated. Raises RuntimeError."""
        began = time.monotonic()
        self.run(nodes[0], script)
        then()
        for node in nodes:
            while not self._is_served(node):
                if time.monotonic() > began + _LIMIT:
                    raise RuntimeError(f"{node.name} does not serve the new line after {_LIMIT:g} s")
                time.sleep(0.02)
        return time.monotonic() - began

    def run(self, node: LabNode, script: str) -> float:
        """Run a script in the project's directory, and return its duration in seconds. Raises LabError."""
        began = time.monotonic()
        node.exec(["sh", "-ec", f"cd {self.directory}\n{script}"], timeout=_LIMIT)
        return time.monotonic() - began

    def _is_served(self, node: LabNode) -> bool:
        with (
            suppress(OSError, http.client.HTTPException),
            closing(http.client.HTTPConnection(node.address, _PORT, timeout=0.2)) as connection,
        ):
            connection.request("GET", "/line")
            return connection.getresponse().read().decode() == self._line
        return False


def _rounds(app: Application, rounds: int, deploy: Callable[[], float], settle: Callable[[], object]) -> float:
    took = []
    for _ in range(rounds):
        settle()
        app.change()
        took.append(deploy())
        note(f"{took[-1]:.2f} s")
    return statistics.median(took)


def _flota(side: str, app: Application, rounds: int) -> dict[str, float]:
    with new_swarm.up(f"deploy{os.getpid()}", 1, _NODES - 1, options=new_swarm.OPTIONS[side]) as lab:
        nodes, m1 = list(lab.nodes.values()), lab.node("m1")
        app.change()
        rows = {"build": app.run(m1, "flota image build -q -t alone .")}
        app.run(m1, "flota image rm alone; flota image prune --force --build-cache; sync")
        script = "flota stack deploy --build --detach -c compose.yml app"
        rows["first"] = app.deploy(nodes, script)

        def settle() -> None:
            state = ("service", "inspect", "--format", "{{if .UpdateStatus}}{{.UpdateStatus.State}}{{end}}", "app_web")
            _wait(lambda: m1.flota(*state).strip() in ("", "completed"), "the update is completed")
            m1.exec(["sync"], timeout=_LIMIT)

        rows["change"] = _rounds(app, rounds, lambda: app.deploy(nodes, script), settle)
        settle()
        _follow(app, m1)
        rows["push"], rows["push cpu"] = _pushes(app, lab, rounds)
        app.add_other_service()
        app.run(m1, f"{_PUSH}; flota stack sync app")
        rows["large"], rows["large cpu"] = _pushes(app, lab, rounds)
        rows["many"], rows["many cpu"] = _pushes(app, lab, rounds, app.rewrite)
    return rows


_PUSH = (
    "git add -A; git -c user.name=bench -c user.email=bench@example.com commit -q -m change; git push -q origin main"
)


def _pushes(app: Application, lab: Lab, rounds: int, edit: Callable[[], None] = lambda: None) -> tuple[float, float]:
    """Return the median seconds from a commit to serving, and the mean CPU seconds of the leader's child processes."""
    nodes, m1 = list(lab.nodes.values()), lab.node("m1")

    def settle() -> None:
        _wait(lambda: m1.flota("stack", "ls", "--format", "{{.State}}").strip() == "synced", "the commit is deployed")
        edit()
        m1.exec(["sync"], timeout=_LIMIT)

    before = children_seconds(lab, "m1", "flota.manager")
    took = _rounds(app, rounds, lambda: app.deploy(nodes, _PUSH, lambda: _call_webhook(m1)), settle)
    return took, (children_seconds(lab, "m1", "flota.manager") - before) / rounds


def _follow(app: Application, node: LabNode) -> None:
    server = app.directory.with_name("server")
    script = f"""
        git init -q --bare -b main {server}/app; git init -q -b main; git remote add origin {server}/app
        git config gc.auto 0; {_PUSH}
        git daemon --detach --listen={node.address} --export-all --base-path={server}
        printf {_WEBHOOK_SECRET} | flota secret create hook -
        flota swarm update --dashboard {_DASHBOARD_PORT}
        flota stack follow app --git git://{node.address}/app --every 1h --webhook-secret hook
    """
    app.run(node, script)


def _call_webhook(node: LabNode) -> None:
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    signature = "sha256=" + hmac.new(_WEBHOOK_SECRET.encode(), b"{}", "sha256").hexdigest()
    with closing(http.client.HTTPSConnection(node.address, _DASHBOARD_PORT, context=context, timeout=30)) as connection:
        connection.request("POST", "/hooks/stacks/app", b"{}", {"X-Hub-Signature-256": signature})
        if (status := connection.getresponse().status) != http.HTTPStatus.ACCEPTED:
            raise RuntimeError(f"the webhook answered {status}")


def _docker(app: Application, rounds: int) -> dict[str, float]:
    name = f"deploy{os.getpid()}d"
    with lab_with_registry(name, 1, daemon_command(name)) as lab:
        nodes = list(lab.nodes.values())[:_NODES]
        daemons = [DockerNode(node) for node in nodes]
        for daemon in daemons:
            _wait(daemon.answers, "dockerd answers")
        api = daemons[0].api
        api.init_swarm(advertise_addr=nodes[0].address)
        for daemon in daemons[1:]:
            token = api.inspect_swarm()["JoinTokens"]["Worker"]
            daemon.api.join_swarm([f"{nodes[0].address}:2377"], token, advertise_addr=daemon.address)
        docker = f"{newest_docker.client_command(app.directory.parent / 'docker')} -H unix:///run/docker.sock"
        app.change()
        rows = {"build": app.run(nodes[0], f"{docker} build -q -t alone .")}
        app.run(nodes[0], f"{docker} rmi alone; {docker} builder prune -af; sync")
        script = f"""
            {docker} build -q -t {REGISTRY}/app .; {docker} push {REGISTRY}/app
            {docker} stack deploy -c compose.yml app
        """
        rows["first"] = app.deploy(nodes, script)

        def is_settled() -> bool:
            return bool(api.inspect_service("app_web").get("UpdateStatus", {}).get("State", "completed") == "completed")

        def settle() -> None:
            _wait(is_settled, "the update is completed")
            nodes[0].exec(["sync"], timeout=_LIMIT)

        rows["change"] = _rounds(app, rounds, lambda: app.deploy(nodes, script), settle)
    return rows


def _wait(check: Callable[[], bool], what: str) -> None:
    if until(check, _LIMIT) is None:
        raise RuntimeError(f"not within {_LIMIT:g} s: {what}")


SIDES: dict[str, Callable[[Application, int], dict[str, float]]] = {
    side: partial(_flota, side) for side in new_swarm.OPTIONS
} | {"swarm": _docker}


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.images.deploy", description=__doc__.splitlines()[0])
    parser.add_argument("--json", action="store_true", help="one JSON object: {side: {row: seconds}}")
    parser.add_argument("--only", choices=list(SIDES), help="one side only")
    parser.add_argument("--rounds", type=int, default=3, help="changed lines, of which the median counts (default 3)")
    parser.add_argument("--dependencies", type=int, default=30_000, help="files of the large layer (default 30000)")
    parser.add_argument("--own", type=int, default=2000, help="files of the application (default 2000)")
    parser.add_argument("--others", type=int, default=18_000, help="files of the second service (default 18000)")
    options = parser.parse_args()
    if min(options.rounds, options.dependencies, options.own, options.others) < 1:
        parser.error("--rounds, --dependencies, --own and --others must be at least 1")
    if os.geteuid() != 0:
        parser.error("root is needed: namespaces and containers are made")
    # Treat SIGTERM like Ctrl-C, so that the lab is removed.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    figures = {}
    try:
        for name in [options.only] if options.only else SIDES:
            note(name)
            # Lab nodes share the host's /var/tmp.
            with tempfile.TemporaryDirectory(dir="/var/tmp") as folder:
                (directory := Path(folder, "app")).mkdir()
                app = Application(directory, options.dependencies, options.own, options.others)
                figures[name] = SIDES[name](app, options.rounds)
    except (LabError, RuntimeError, OSError) as error:
        print(f"bench: {error}", file=sys.stderr)
        return 1
    if options.json:
        print(json.dumps(figures))
        return 0
    print(f"{'seconds':45}", *(f"{name:>8}" for name in figures))
    for row, what in ROWS.items():
        print(f"{what:45}", *(f"{rows[row]:8.2f}" if row in rows else " " * 8 for rows in figures.values()))
    return 0


if __name__ == "__main__":
    sys.exit(main())
