"""Additional features for the `year` storm: short-lived objects, expiring credentials and calendar schedules."""

import http.client
import json
from collections import Counter
from contextlib import closing
from datetime import UTC, datetime

from flota.lab import LabError
from tests.cluster.shared_folders import unbound_source
from tests.storm.features import Failed, Features, Wrong, expect

_KEPT_BACKUPS = 2
_SERVER = "mkdir /www; cat /page /run/secrets/key >/www/index.html; exec httpd -f -p 80 -h /www"


class YearFeatures(Features):
    """The job `daily` notes its runs in a file. The service `ledger` has a volume with a monthly backup."""

    def begin(self):
        super().begin()
        storm = self._storm
        create = ("service", "create", "--detach", "--init", "--mount")
        storm.flota(
            *(*create, f"type=bind,source={unbound_source(self._folder)},target=/storm", "--name", "daily"),
            *("--mode", "replicated-job", "--schedule", "@daily", "--catch-up", "25h"),
            *("busybox:latest", "sh", "-c", 'echo "$FLOTA_RUN" >>/storm/days'),
        )
        storm.flota(
            *(*create, "source=ledger,target=/data,affinity=node", "--name", "ledger"),
            *("--backup", f"to=nas,schedule=@monthly,keep-last={_KEPT_BACKUPS}", "--constraint", "node.role==manager"),
            *("busybox:latest", "sh", "-c", "date >/data/file; exec sleep 2147483647"),
        )
        (self._folder / "days").touch()
        self._first_token = storm.flota("swarm", "join-token", "--quiet", "worker").strip()
        self._backup_month, self._backups_seen = self._today()[:7], set()

    def _today(self):
        return f"{datetime.fromtimestamp(self._storm.machines.date(), UTC):%F}"

    def daily_job(self, number):
        """Check that the job ran today, and never twice for one day.

        After a clock jump, only the newest missed run is made up.
        """
        runs = Counter(name[:10] for name in (self._folder / "days").read_text().split())
        if not runs[self._today()]:
            raise Failed(f"it has not run on {self._today()}")
        expect([day for day, count in runs.items() if count > 1], [], "the list of days with several runs")

    def monthly_backup(self, number):
        """Reads the target's directory: a new month adds a snapshot, and retention removes the oldest."""
        snapshots = {path.name for path in self._folder.glob("backups/volumes/ledger/snapshots/" + "?" * 64)}
        if self._today()[:7] != self._backup_month and snapshots <= self._backups_seen:
            raise Failed(f"there is no backup of {self._today()[:7]}")
        self._backup_month, self._backups_seen = self._today()[:7], self._backups_seen | snapshots
        if len(snapshots) != min(len(self._backups_seen), _KEPT_BACKUPS):
            raise Failed(f"{len(snapshots)} of {len(self._backups_seen)} backups are kept")

    def user_certificate(self, number):
        """Check that the viewer can still authenticate. Only the viewer's own commands renew its certificate."""
        expect(self._as_viewer("whoami", "--format", "{{.User}}"), "viewer", "the user")

    def invitation(self, number):
        name, home = f"invited{number}", ("env", f"XDG_CONFIG_HOME={self._folder}/home{number}", "flota")
        with self._removing("user", "rm", name):
            line = self._flota("user", "invite", name, "--role", "viewer")
            self._run(*home, "context", "add", "lab", line)
            expect(self._run(*home, "--context", "lab", "whoami", "--format", "{{.User}}"), name, "the user")

    def stack(self, number):
        """A stack with a network, a config, a secret and a route is deployed, answers a request, and is removed."""
        name = f"stack{number}"
        (folder := self._folder / name).mkdir()
        (folder / "text").write_text(name)
        service = {
            "image": "busybox:latest",
            "init": True,
            "command": ["sh", "-c", _SERVER],
            "configs": ["page"],
            "secrets": ["key"],
            "deploy": {"replicas": 2, "update_config": {"monitor": "1s"}},
            "x-flota": {"routes": [f"{name}.test,port=80"]},
        }
        files = {"configs": {"page": {"file": "text"}}, "secrets": {"key": {"file": "text"}}}
        (folder / "compose.yaml").write_text(json.dumps({"services": {"app": service}, **files}))
        with self._removing("stack", "rm", name):
            self._flota("stack", "deploy", "--compose-file", f"{folder}/compose.yaml", name)
            entry = self._node(self._present(number)[0]).address
            with closing(http.client.HTTPConnection(entry, timeout=10)) as connection:
                connection.request("GET", "/", headers={"Host": f"{name}.test"})
                answer = connection.getresponse()
                if answer.status != 200:
                    raise Failed(f"status {answer.status}")
                expect(answer.read().decode(), name * 2, "the page")

    def refuse_first_token(self, node):
        """Check that `node`, which has left the swarm, cannot join with a token from before the root CA rotations."""
        try:
            self._flota("swarm", "join", "--token", self._first_token, self._node().address, on=node)
        except LabError as error:
            if "token" not in str(error):
                raise
        else:
            raise Wrong("the join token of the first day still admits a node")

    USES = (*Features.USES, invitation)
    AFTER_EACH_STEP = (daily_job, monthly_backup, user_certificate)
