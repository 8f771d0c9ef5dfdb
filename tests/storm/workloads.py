"""The services of a storm. To add one, add a row to WORKLOADS: it is created, deployed, checked and removed."""

from dataclasses import dataclass

from tests.cluster.shared_folders import unbound_source

NETWORK = "storm"
# The prefix of services whose routes are faulty on purpose.
FAULTY = "neighbour"
WEB_PORT, DOOR_PORT, WEB_HOST = 8080, 80, "web.test"
# By default, a single replica is replaced once its node is unreachable for this many seconds
# (docs/reference/failures.md).
LOST_AFTER = 15.0


@dataclass(frozen=True)
class Workload:
    name: str
    # A shell script, which witness.sh runs.
    script: str
    image: str = "busybox:latest"
    # None: one on every node.
    replicas: int | None = 1
    flags: tuple[str, ...] = ()
    order: str = "stop-first"
    # The signal that stops the program, and seconds that the container needs after the program's end.
    stop: str = "TERM"
    linger: int = 0
    # Whether two of its containers must never run at once.
    single_writer: bool = False

    def arguments(self, folder):
        """Return the arguments for `flota service create`."""
        variables = {
            "TASK": "{{.Task.ID}}",
            "SLOT": "{{.Task.Slot}}" if self.replicas else "0",
            "NODE": "{{.Node.Hostname}}",
            "SERVICE": self.name,
            "VERSION": "v0",
            "STOP": self.stop,
            "LINGER": self.linger,
        }
        return [
            *("--detach", "--name", self.name, "--network", NETWORK, "--restart-delay", "1s"),
            *(("--replicas", str(self.replicas)) if self.replicas else ("--mode", "global")),
            *(f"--env={name}={value}" for name, value in variables.items()),
            *("--mount", f"type=bind,source={unbound_source(folder)},target=/storm", "--stop-grace-period", "30s"),
            *self.flags,
            *(() if "replicated-job" in self.flags else self.update_flags()),
            *(self.image, "sh", "/storm/witness.sh", self.script),
        ]

    def update_flags(self):
        # Without a health check, only a reported exit fails an update. A busy node reports exits seconds late.
        monitor = 3 if "--health-cmd" in self.flags else 8
        return [f"--{kind}-order={self.order}" for kind in ("update", "rollback")] + [
            "--update-failure-action=rollback",
            f"--update-monitor={monitor}s",
            "--rollback-monitor=3s",
        ]


_DATABASE = """
if [ ! -d /data/cluster ]; then
  rm -rf /data/new
  initdb --pgdata=/data/new --auth=trust --no-locale --no-sync >/dev/null || exit
  echo 'host all all all trust' >>/data/new/pg_hba.conf
  echo 'create table entries (id text primary key)' | postgres --single -D /data/new postgres >/dev/null || exit
  sync -f /data/new; mv /data/new /data/cluster; sync /data
fi
exec postgres -D /data/cluster -c listen_addresses=* -c shared_buffers=8MB -c jit=off -c autovacuum=off
"""
PSQL = "PGCONNECT_TIMEOUT=3 timeout 10 psql -h db -U postgres -qAt"
_CLIENT = f"""
while sleep 0.5; do
  read -r time _ </proc/uptime
  {PSQL} -c "insert into entries values ('$TASK-$time')" && echo "$time $TASK-$time" >>/storm/acknowledged
done
"""
_IDLE = "exec sleep 2147483647"

WEB = Workload(
    "web",
    "exec nginx",
    "storm/nginx:latest",
    replicas=4,
    order="start-first",
    stop="QUIT",
    flags=(
        *("--publish", f"{WEB_PORT}:80", "--health-cmd", "wget -qO /dev/null 127.0.0.1", "--health-interval", "10s"),
        *("--health-start-period", "60s", "--health-start-interval", "500ms", "--route", WEB_HOST),
        "--access-log",
    ),
)
WORKLOADS = {
    one.name: one
    for one in (
        WEB,
        Workload(
            "db",
            _DATABASE,
            "storm/postgres:latest",
            stop="INT",
            linger=3,
            single_writer=True,
            flags=("--mount", "source=db,target=/data,affinity=node", "--constraint", "node.role==worker"),
        ),
        Workload("client", _CLIENT, "storm/postgres:latest"),
        # Free to move, like a program whose data is on shared storage.
        Workload("single", _IDLE, linger=3, single_writer=True),
        Workload("agent", _IDLE, replicas=None),
    )
}


def job(name):
    return Workload(name, "sleep 5", flags=("--mode", "replicated-job"))


def dump():
    """A job that writes the database's rows to /storm/stored."""
    script = f"{PSQL} -c 'select id from entries' >/storm/stored.new && mv /storm/stored.new /storm/stored"
    return Workload("dump", script, "storm/postgres:latest", flags=("--mode", "replicated-job"))
