"""Uses one feature of flota after the other while faults happen, and checks each result from outside.

A use that fails during the faults is only noted in the timeline. A wrong result is a finding at any time, and so is a
feature that does not work once the faults are over. To add a feature, add a method to USES.
"""

import http.client
import itertools
import json
import socket
import ssl
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress

import grpc

from flota.lab import LabError, kernel
from flota.v1.types_pb2 import TASK_STATE_RUNNING
from tests.storm.record import now

# Seconds between two uses.
INTERVAL = 6.0
_COMMAND_TIMEOUT = 90.0
_HOST, _PORT = "vault.lan", 8081
_PAGE = "kept-in-the-vault"
_SERVER = f"mkdir -p /www; echo {_PAGE} >/www/index.html; exec httpd -f -p {_PORT} -h /www"
_NETWORK = "encrypted"
_FORWARD = f"""flota forward vault $1:{_PORT} >&2 & trap "kill $!" EXIT
for _ in $(seq 15); do sleep 1; timeout 10 busybox wget -Y off -qO- http://127.0.0.1:$1 && exit; done; exit 1"""
# ETH_P_ALL of linux/if_ether.h.
_ALL_PROTOCOLS = 3
# X509_V_FLAG_NO_CHECK_TIME of openssl/x509_vfy.h.
_NO_CHECK_TIME = 0x200000


class Failed(Exception):
    """The feature did not work, and flota said so."""


class Wrong(Exception):
    """flota reported a success that is not true, or allowed what it must refuse."""


class Features:
    """The service `vault` has a route, a secret and an encrypted network. `archive`, on another node, has a volume."""

    def __init__(self, storm):
        self._storm, self._folder = storm, storm.folder / "features"
        self._numbers, self._uses = itertools.count(1), itertools.cycle(self.USES)

    def begin(self):
        storm = self._storm
        (self._folder / "backups").mkdir(parents=True)
        (self._folder / "password").write_text("secret0")
        storm.flota("swarm", "update", "--internal-domain", "lan")
        storm.flota("network", "create", "--driver", "overlay", "--opt", "encrypted", _NETWORK)
        for secret in ("secret0", "backup-password"):
            storm.flota("secret", "create", secret, f"{self._folder}/password")
        target = ("--password-secret", "backup-password", "--swarm-backup", "none", "nas", f"{self._folder}/backups")
        storm.flota("backup", "target", "create", *target)
        storm.flota("backup", "create", "--to", "nas")
        storm.flota("user", "create", "--role", "viewer", "viewer", f"{self._folder}/viewer")
        create = ("service", "create", "--detach", "--init", "--network", _NETWORK, "--restart-delay", "1s")
        storm.flota(
            *(*create, "--name", "vault", "--route", f"{_HOST},port={_PORT}", "--update-monitor", "1s"),
            *("--secret", "source=secret0,target=key", "--constraint", "node.role==manager"),
            *("busybox:latest", "sh", "-c", _SERVER),
        )
        storm.flota(
            *(*create, "--name", "archive", "--mount", "source=kept,target=/data,affinity=node"),
            *("--constraint", "node.role==worker", "busybox:latest", "sleep", "2147483647"),
        )

    def use_next(self):
        use = next(self._uses)
        if error := self._try(use):
            self._storm.record.remarks.append((now(), f"{use.__name__} fails: {error}"))

    def use_all(self):
        """Each feature has to work once the faults are over."""
        for use in self.USES:
            self.require(use)

    def require(self, use):
        """Retry a feature until it works. Record a failure if it does not work within the storm's timeout."""
        deadline = now() + self._storm.timeout
        while (error := self._try(use)) and now() < deadline:
            self._storm.record.remarks.append((now(), f"{use.__name__} fails: {error}"))
            time.sleep(2)
        if error:
            self._storm.record.feature_failures.append((now(), f"{use.__name__} does not work: {error}"))

    def _try(self, use):
        """Use a feature once. Return the error if it is retryable, or else an empty string."""
        try:
            use(self, next(self._numbers))
        except Wrong as wrong:
            self._storm.record.feature_failures.append((now(), f"{use.__name__}: {wrong}"))
        except (Failed, LabError, OSError, http.client.HTTPException, grpc.RpcError) as error:
            return " ".join(str(error).split())[-400:] or type(error).__name__
        self._storm.record.feature_uses += 1
        return ""

    def _run(self, *argv, on=None, input=None):
        return self._node(on).exec(argv, input=input, timeout=_COMMAND_TIMEOUT).stdout.strip()

    def _flota(self, *arguments, **options):
        return self._run("flota", *arguments, **options)

    def _node(self, name=None):
        return self._storm.lab.nodes[name or self._storm.manager()]

    def _present(self, number):
        """Return the nodes that no fault currently affects, rotated by `number`."""
        nodes = self._storm.others(self._storm.away())
        return nodes[number % len(nodes) :] + nodes[: number % len(nodes)]

    def _task(self, service):
        """The running task of a service, and the name of its node."""
        swarm, via = self._storm.swarm, self._storm.manager()
        names = {node.id: name for name, node in swarm.nodes(via).items()}
        for task in swarm.tasks(service, via):
            if task.status.state == TASK_STATE_RUNNING and task.node_id in names:
                return task, names[task.node_id]
        raise Failed(f"{service} has no running task")

    @contextmanager
    def _removing(self, *arguments):
        try:
            yield
        finally:
            self._storm.attempt(*arguments)

    def https(self, number):
        root = self._flota("swarm", "ca", "--internal")
        with closing(http.client.HTTPConnection(_HOST)) as connection:
            connection.sock = socket.create_connection((self._node(self._present(number)[0]).address, 443), 10)
            context = ssl.create_default_context(cadata=root)
            # The dates have to be valid by the nodes' clocks, which this process does not share.
            context.verify_flags |= _NO_CHECK_TIME
            connection.sock = context.wrap_socket(connection.sock, server_hostname=_HOST)
            dates = [connection.sock.getpeercert()[field] for field in ("notBefore", "notAfter")]
            begin, end = map(ssl.cert_time_to_seconds, dates)
            if not begin <= self._storm.machines.date() <= end:
                raise Failed(f"the certificate is valid from {dates[0]} to {dates[1]}")
            connection.request("GET", "/")
            answer = connection.getresponse()
            if answer.status != 200:
                raise Failed(f"status {answer.status}")
            expect(answer.read().decode().strip(), _PAGE, "the page")

    def encrypted_network(self, number):
        """Check that a request between two nodes is readable neither on the sender's link nor inside its tunnels."""
        node, marker = self._task("archive")[1], f"request-{number}-in-clear"
        with _sniffing(self._node(node), marker.encode()) as packets:
            page = self._flota("exec", "archive", "timeout", "10", "wget", "-qO-", f"http://vault:{_PORT}/?{marker}")
        if packets:
            raise Wrong(f"a request was readable on a device of {node}")
        expect(page, _PAGE, "the page")

    def built_image(self, number):
        """An image that one node has built runs on another."""
        builder, runner, *_ = self._present(number)
        context, name = self._folder / f"built{number}", f"built{number}"
        context.mkdir()
        (context / "Dockerfile").write_text(f"FROM busybox:latest\nRUN echo {name} >/version\n")
        self._flota("image", "build", "--quiet", "--tag", f"{name}:1", str(context), on=builder)
        with self._removing("service", "rm", name):
            self._flota(
                *("service", "create", "--quiet", "--name", name, "--mode", "replicated-job"),
                *("--mount", f"type=bind,source={context},target=/out", "--constraint", f"node.hostname=={runner}"),
                *(f"{name}:1", "cp", "/version", "/out"),
            )
        result = context / "version"
        expect(result.read_text().strip() if result.exists() else "", name, f"the file that the job on {runner} wrote")

    def secret_rotation(self, number):
        name = f"secret{number}"
        self._flota("secret", "create", name, "-", input=name)
        template = "{{range .Spec.TaskTemplate.ContainerSpec.Secrets}}{{.SecretName}}{{end}}"
        old = self._flota("service", "inspect", "--format", template, "vault")
        self._flota(
            *("service", "update", "--quiet", "--secret-rm", old, "--secret-add", f"source={name},target=key", "vault")
        )
        expect(self._flota("exec", "vault", "cat", "/run/secrets/key"), name, "the secret after the update")

    def backup_and_restore(self, number):
        text, volume = f"written-{number}", f"restored{number}"
        self._flota("exec", "archive", "sh", "-c", f"echo {text} >/data/file; sync /data/file /data")
        self._flota("volume", "backup", "create", "--to", "nas", "--node", self._task("archive")[1], "kept")
        node = self._present(number)[0]
        with self._removing("volume", "rm", "--node", node, volume):
            self._flota("volume", "backup", "restore", "--from", "nas", "--node", node, "kept", volume)
            data = self._node(node).disk / f"flota/volumes/{volume}/_data"
            restored = self._run("find", str(data), "-type", "f", "-exec", "cat", "{}", "+", on=node)
            expect(restored, text, f"the file that was restored on {node}")

    def _as_viewer(self, *arguments):
        host = f"tcp://{self._node().address}"
        return self._run("env", f"FLOTA_CERT_PATH={self._folder}/viewer", "flota", "--host", host, *arguments)

    def roles(self, number):
        try:
            self._as_viewer("network", "create", f"forbidden{number}")
        except LabError as error:
            if "needs the role operator" not in str(error):
                raise
        else:
            self._storm.attempt("network", "rm", f"forbidden{number}")
            raise Wrong("a viewer has created a network")

    def docker_api(self, number):
        with closing(http.client.HTTPConnection("docker")) as connection:
            connection.sock = socket.socket(socket.AF_UNIX)
            connection.sock.settimeout(30)
            connection.sock.connect(str(self._node().run_directory / "flota/docker.sock"))
            connection.request("GET", "/v1.41/services")
            answer = connection.getresponse()
            if answer.status != 200:
                raise Failed(f"status {answer.status}: {answer.read().decode()}")
            names = {service["Spec"]["Name"] for service in json.load(answer)}
        expect(sorted(names & {"archive", "vault"}), ["archive", "vault"], "the list of services")

    def exec_and_logs(self, number):
        line = f"line-{number}-of-archive"
        answer = self._flota("exec", "archive", "sh", "-c", f"echo {line} | tee /proc/1/fd/1")
        expect(answer, line, "the output of exec")
        if line not in self._flota("service", "logs", "--raw", "--tail", "5", "archive"):
            raise Failed(f"the log lacks {line}")

    def one_off_task(self, number):
        """A command with a secret in a variable runs at most once, and its status is returned."""
        name, runs = f"tool{number}", self._folder / f"runs{number}"
        runs.touch()
        with self._removing("service", "rm", name):
            self._flota(
                *("service", "create", "--quiet", "--name", name, "--replicas", "0"),
                *("--mount", f"type=bind,source={runs},target=/runs", "--secret", "source=backup-password,env=KEY"),
                "busybox:latest",
            )
            try:
                output = self._flota("run", name, "sh", "-c", "echo $KEY | tee -a /runs")
            finally:
                if len(runs.read_text().split()) > 1:
                    raise Wrong("a one-off command ran twice")
        expect((output, runs.read_text()), ("secret0", "secret0\n"), "what a one-off command printed and wrote")

    def forwarded_port(self, number):
        expect(self._run("sh", "-c", _FORWARD, "sh", str(20000 + number)), _PAGE, "the page through a forwarded port")

    def archived_log(self, number):
        """A task that has passed an HTTP health check is removed, and a search still finds its line."""
        name, line = f"brief{number}", f"line-{number}-of-a-removed-task"
        with self._removing("service", "rm", name):
            self._flota(
                *("service", "create", "--quiet", "--name", name, "--init", "--update-monitor", "1s"),
                *("--health-http", str(_PORT), "--health-interval", "1s", "--health-start-period", "1m"),
                *("busybox:latest", "sh", "-c", f"echo {line} $HOSTNAME; {_SERVER}"),
            )
        lines = self._flota("logs", "--raw", "--grep", line, name).splitlines()
        if not lines:
            raise Failed(f"the search does not find {line}")
        expect(sorted(lines), sorted(set(lines)), "the list of lines found")

    USES = (
        https,
        encrypted_network,
        built_image,
        secret_rotation,
        backup_and_restore,
        roles,
        docker_api,
        exec_and_logs,
        one_off_task,
        forwarded_port,
        archived_log,
    )


@contextmanager
def _sniffing(node, marker):
    """Capture the packets on the node's devices that contain the marker."""
    packets, over = [], threading.Event()

    def open_cable():
        kernel.enter(f"/proc/{node.pid}/ns/net", kernel.CLONE_NEWNET)
        cable = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(_ALL_PROTOCOLS))
        cable.settimeout(0.1)
        return cable

    def read(cable):
        while not over.is_set():
            with suppress(TimeoutError):
                if marker in (packet := cable.recv(1 << 16)):
                    packets.append(packet)

    with ThreadPoolExecutor(1) as thread, thread.submit(open_cable).result() as cable:
        reading = thread.submit(read, cable)
        try:
            yield packets
        finally:
            over.set()
            reading.result()


def expect(found, expected, what):
    if found != expected:
        raise Wrong(f"{what} is {found!r}, not {expected!r}")
