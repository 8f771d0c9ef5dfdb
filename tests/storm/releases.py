"""Release commands, canaries and autoscaling in the storm, and their checks.

The service `gated` is updated repeatedly. Each version either works, responds with 500, or fails its release command.
The containers log their starts to a file. The service `elastic` gets requests until it has scaled up, and then none
until it has scaled down.

After the last fault, the storm continues until every kind of canary and both directions of autoscaling have been judged
without a fault.
"""

import http.client
import itertools
import math
import string
import time
from contextlib import closing, suppress
from dataclasses import dataclass, field

import grpc

from flota.specs.services.replicas import replicas_of
from flota.specs.task_states import CANARY_SLOTS
from flota.v1.types_pb2 import UpdateStatus
from tests.cluster.shared_folders import unbound_source

REQUESTS_A_SECOND = 5
MIN_REPLICAS, MAX_REPLICAS = 1, 3
_TIMEOUT = 120.0
_KINDS = ("good", "errors", "unreleasable")
_NOTE = 'read -r time _ </proc/uptime; echo "$time $VERSION {}" >>/storm/gated'
_RELEASE = f"""
{_NOTE.format("release")}
sleep 3
case $VERSION in unreleasable*) exit 1 ;; esac
{_NOTE.format("released")}
"""
_SERVER = f"""
if [ "$SLOT" -gt {CANARY_SLOTS} ]; then role=canary; else role=replica; fi
{_NOTE.format("$role")}
case $VERSION in errors*) status=500 ;; *) status=200 ;; esac
sed "s/return 200/return $status/" /etc/nginx/nginx.conf >/tmp/nginx.conf
exec nginx -c /tmp/nginx.conf
"""
_ENDED = (UpdateStatus.STATE_COMPLETED, UpdateStatus.STATE_ROLLBACK_COMPLETED, UpdateStatus.STATE_PAUSED)


@dataclass
class Version:
    name: str
    began: float
    ended: float = math.inf
    # Why its update failed; empty if it completed.
    failure: str = ""


@dataclass
class Step:
    """A load level that starts at `began` and needs `replicas` replicas."""

    replicas: int
    began: float
    reached: float = math.inf


@dataclass
class Released:
    # Time, version, and "release", "released", "canary" or "replica".
    starts: list[tuple[float, str, str]] = field(default_factory=list)
    versions: list[Version] = field(default_factory=list)
    steps: list[Step] = field(default_factory=list)
    max_replicas: int = 0
    # Time, service and node.
    failed_requests: list[tuple[float, str, str]] = field(default_factory=list)


def begin(storm):
    (storm.folder / "release.sh").write_text(_RELEASE)
    create = (
        "service",
        "create",
        "--detach",
        "--mount",
        f"type=bind,source={unbound_source(storm.folder)},target=/storm",
    )
    storm.flota(
        *(*create, "--name", "gated", "--replicas", "2", "--route", "gated.test", "--restart-delay", "1s"),
        *("--env", "VERSION=good0", "--env", "SLOT={{.Task.Slot}}", "--update-monitor", "2s"),
        *("--release-command", "sh /storm/release.sh", "--release-timeout", "30s", "--update-failure-action=rollback"),
        *("--canary", "50%:15s", "--canary-min-requests", "10", "--canary-too-few", "rollback"),
        *("storm/nginx:latest", "sh", "-c", _SERVER),
    )
    storm.flota(
        *(
            *create,
            "--name",
            "elastic",
            "--route",
            "elastic.test",
            "--restart-delay",
            "1s",
            "--replicas-max",
            str(MAX_REPLICAS),
        ),
        *("--target-requests", "1", "--scale-down-after", "10s", "storm/nginx:latest", "nginx"),
    )
    storm.wait(lambda: any(what == "replica" for _, _, what in _starts(storm.folder)), "gated starts")


class Driver:
    """Deploys the next version after each verdict, and changes the load once the replica count has adapted."""

    def __init__(self, storm, services, away, now):
        self._storm, self._services, self._away, self._now = storm, services, away, now
        self._seen = storm.record.released
        self._nodes = itertools.cycle(storm.lab.nodes.values())
        self._is_ending = False

    def ask(self, clients):
        away = self._away()
        if (node := next(self._nodes)).name not in away:
            clients.submit(self._request, node, "gated")
            if self._seen.steps and self._seen.steps[-1].replicas == MAX_REPLICAS:
                clients.submit(self._request, node, "elastic")

    def _request(self, node, service):
        began = self._now()
        if not _answers(node.address, f"{service}.test"):
            self._seen.failed_requests.append((began, service, node.name))

    def poll(self):
        with suppress(grpc.RpcError):
            services = {service.spec.annotations.name: service for service in self._services()}
            if {"elastic", "gated"} <= services.keys():
                self._follow(services["elastic"])
                self._deploy(services["gated"])
        self._seen.starts = _starts(self._storm.folder)

    def finish(self):
        """Run without faults until every kind of version and load step is checked. Faults excuse most failures."""
        record = self._storm.record

        def is_judged():
            kinds = {version.name.rstrip(string.digits) for version in calm_versions(record)}
            return len(kinds) == len(_KINDS) and len({step.replicas for step in calm_steps(record)}) == 2

        # The waits below report an update or a load step that never ends.
        deadline = self._now() + 2 * self._storm.timeout
        while not is_judged() and self._now() < deadline and not self._is_stuck():
            time.sleep(1)
        self._is_ending = True
        self._storm.wait(lambda: all(one.ended < math.inf for one in self._seen.versions), "gated has its verdict")
        self._storm.wait(lambda: all(one.reached < math.inf for one in self._seen.steps), "elastic follows its load")

    def _is_stuck(self):
        began = [one.began for one in (*self._seen.versions[-1:], *self._seen.steps[-1:])]
        return any(self._now() - moment > self._storm.timeout for moment in began)

    def _follow(self, service):
        steps, replicas = self._seen.steps, replicas_of(service)
        self._seen.max_replicas = max(self._seen.max_replicas, service.scale.replicas)
        if steps and steps[-1].replicas != replicas:
            return
        if steps:
            steps[-1].reached = min(steps[-1].reached, self._now())
        if not self._is_ending:
            steps.append(Step(MIN_REPLICAS if replicas == MAX_REPLICAS else MAX_REPLICAS, self._now()))

    def _deploy(self, service):
        versions, status = self._seen.versions, service.update_status
        if versions and versions[-1].ended == math.inf:
            version = versions[-1]
            is_current = f"VERSION={version.name}" in service.spec.task.container.env
            # The previous version's verdict is shown until this version's update has been accepted.
            is_accepted = is_current or any(name == version.name for _, name, _ in self._seen.starts)
            if is_accepted and status.state in _ENDED:
                version.ended, version.failure = self._now(), status.failure
            elif not is_accepted and status.state in (*_ENDED, UpdateStatus.STATE_UNSPECIFIED):
                self._storm.attempt("service", "update", "--detach", f"--env-add=VERSION={version.name}", "gated")
        elif not self._is_ending:
            versions.append(Version(f"{_KINDS[len(versions) % len(_KINDS)]}{len(versions) + 1}", self._now()))


def _starts(folder):
    file = folder / "gated"
    lines = file.read_text().split("\n")[:-1] if file.exists() else []
    return [(float(moment), version, what) for moment, version, what in map(str.split, lines)]


def _answers(address, host):
    """Whether a task answers. Status 500 comes from a canary that is broken on purpose."""
    connection = http.client.HTTPConnection(address, timeout=2)
    with closing(connection), suppress(OSError, http.client.HTTPException):
        connection.request("GET", "/", headers={"Host": host})
        answer = connection.getresponse()
        answer.read()
        return answer.status in (200, 500)
    return False


def releases_bypassed(record):
    seen = set()
    for moment, version, what in record.released.starts:
        if what == "release" and (version, what) in seen:
            yield moment, f"the release command of {version} ran again"
        elif what in ("canary", "replica") and (version, "released") not in seen:
            yield moment, f"a {what} of {version} started, although its release command had not succeeded"
        seen.add((version, what))


def calm_versions(record):
    return [one for one in record.released.versions if one.ended < math.inf and record.is_calm(one.began, one.ended)]


def calm_steps(record):
    return [one for one in record.released.steps if one.reached < math.inf and record.is_calm(one.began, one.reached)]


def canaries_misjudged(record):
    """Check the canary verdicts.

    A fault may interrupt a release command or a canary's requests. A working version therefore has to complete only if
    no fault overlaps its update.
    """
    for moment, version, what in record.released.starts:
        if what == "replica" and version.startswith("errors"):
            yield moment, f"a replica got {version}, which answers 500"
    for version in record.released.versions:
        is_calm = record.is_calm(version.began, version.ended)
        if version.ended == math.inf:
            yield version.began, f"the update of gated to {version.name} never ended"
        elif version.name.startswith("good") and version.failure and is_calm:
            yield version.ended, f"{version.name} works, and failed: {version.failure}"
        elif version.name.startswith("errors") and is_calm and "is worse" not in version.failure:
            yield version.ended, f"{version.name} was not judged by its answers: {version.failure or 'it completed'}"


def load_not_followed(record):
    """Check that autoscaling follows each load step in time.

    The timeout starts when the preceding fault ends, because no service scales down while a node is unreachable.
    """
    if record.released.max_replicas > MAX_REPLICAS:
        yield record.began, f"elastic had {record.released.max_replicas} replicas"
    for step in record.released.steps:
        ends = (min(one.ended, step.reached) for one in record.events if one.is_fault and one.began <= step.reached)
        if step.reached == math.inf or step.reached - max([step.began, *ends]) > _TIMEOUT:
            yield step.began, f"elastic did not get {step.replicas} replicas in time"
