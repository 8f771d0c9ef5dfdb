"""The storm's disaster drill: a swarm with PostgreSQL under load is destroyed, and recovered from S3 and from SFTP.

Each run has a lab with the old machines, the new ones, and a storage server that belongs to no swarm.
"""

import os
import shutil
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from flota.lab import Lab
from tests.cluster.backups import servers
from tests.cluster.waiting import wait_until
from tests.storm import image

_OLD, _NEW, _STORAGE = ("m1", "w1", "w2"), ("m2", "w3"), "w4"
_MIN_ROWS = 100
_PSQL = "psql -h db -U postgres -v ON_ERROR_STOP=1 -Atq"
# The scripts are built into the image, so the services can start again only if the image is restored too.
_FILES = {
    "Dockerfile": """
FROM storm/postgres:latest
USER 0
RUN mkdir -m 700 /wal && chown 999:999 /wal
COPY database client /
USER 999
""",
    "database": """
if [ ! -e /data/ready ]; then
  initdb --pgdata=/data/cluster --waldir=/wal/log --auth=trust --no-locale --no-sync --data-checksums \\
    --wal-segsize=1 >/dev/null || exit
  echo 'host all all all trust' >>/data/cluster/pg_hba.conf
  postgres --single -D /data/cluster postgres >/dev/null <<END || exit
create extension amcheck
create table entries (id text primary key)
create table accounts as select id, 0 as balance, repeat('x', 200) as filler from generate_series(1, 20000) id
create unique index on accounts (id)
END
  touch /data/ready
fi
exec postgres -D /data/cluster -c 'listen_addresses=*' -c shared_buffers=1MB -c jit=off -c min_wal_size=2MB \\
  -c max_wal_size=4MB
""",
    # Each transaction adds one entry, and 20 to the sum of the balances.
    "client": f"""
while usleep 20000; do
  id=$(cat /proc/sys/kernel/random/uuid)
  {_PSQL} -c "insert into entries values ('$id'); update accounts set balance = balance + 1
    where id in (select generate_series($RANDOM % 1000 + 1, 20000, 1000))" && echo $id >>/record/acknowledged
done
""",
    "compose.yml": """
services:
  db:
    image: shop/db:1
    command: sh /database
    stop_signal: SIGINT
    volumes: ["data:/data", "wal:/wal"]
    healthcheck: {test: psql -h 127.0.0.1 -U postgres -c 'select 1', interval: 2s, start_period: 5m}
    deploy: {placement: {constraints: [node.labels.database==true]}}
    x-flota:
      backups:
        - {to: offsite, path: /data, schedule: "@daily", pause: 30s}
        - {to: offsite, path: /wal, schedule: "@daily", pause: 30s}
  client:
    image: shop/db:1
    command: sh /client
    volumes: ["FOLDER/record:/record"]
    depends_on: {db: {condition: service_healthy}}
    deploy: {replicas: 2}
volumes: {data: {}, wal: {}}
""",
}


def run(evidence):
    """Whether both drills have passed. Prints the report, and keeps it with the nodes' logs."""
    evidence.mkdir(parents=True, exist_ok=True)
    findings = []
    with (evidence / "report").open("w") as report:

        def say(text):
            print(text, flush=True)
            print(text, file=report, flush=True)

        for kind in ("s3", "sftp"):
            say(f"\n# Recovery from {kind}")
            with (
                # The lab's nodes see /var/tmp.
                tempfile.TemporaryDirectory(prefix="storm-", dir="/var/tmp") as folder,
                Lab.up(f"storm{os.getpid()}", managers=2, workers=4, swarm=False, forked=True) as lab,
                (servers.s3 if kind == "s3" else servers.sshd)(lab.nodes[_STORAGE], Path(folder)) as url,
            ):
                try:
                    findings += _Drill(lab, Path(folder), url, say).run()
                finally:
                    for node in lab.nodes.values():
                        shutil.copy(node.disk / "log", evidence / f"{kind}-{node.name}.log")
        say("\n".join(["", *findings]) if findings else "\nBoth drills have passed.")
    return not findings


class _Drill:
    def __init__(self, lab, folder, url, say):
        self.lab, self.folder, self.url, self.say = lab, folder, url, say
        self.is_s3 = url.startswith("s3:")
        self.server_keys = [] if self.is_s3 else ["--server-keys", f"{folder}/host.pub"]

    def run(self):
        """Run the drill and return its findings."""
        token = self._deploy()
        wait_until(lambda: len(self._acknowledged()) >= _MIN_ROWS, "transactions", limit=300, step=0.5)
        promised = self._acknowledged()
        self._typed("m1", "volume", "backup", "create", "shop_data")
        self._typed("m1", "backup", "create", "--to", "offsite")
        for name in _OLD:
            self.lab.kill(name)
            shutil.rmtree(self.lab.nodes[name].disk / "flota")
        written = len(self._acknowledged())
        self.say(f"{', '.join(_OLD)} and their disks are destroyed.")
        took = self._recover(token)
        wait_until(lambda: len(self._acknowledged()) > written, "new transactions", limit=120, step=0.5)
        lost = set(promised) - set(self._in_database(f"{_PSQL} -c 'select id from entries'").split())
        self.say(f"Recovered in {took:.0f} s. Rows acknowledged before the backup: {len(promised)}, lost: {len(lost)}.")
        off = self._in_database(f"{_PSQL} -c 'select (select sum(balance) from accounts) - 20 * count(*) from entries'")
        damage = self._in_database("pg_amcheck -h db -U postgres --heapallindexed postgres 2>&1 || echo failed")
        checks = {f"{len(lost)} rows are lost": lost, f"the balances are off by {off}": off != "0", damage: damage}
        return [f"{self.url}: {text}" for text, failed in checks.items() if failed]

    def _deploy(self):
        """Returns the token for workers, which stays valid after the recovery."""
        m1, folder = self.lab.nodes["m1"], self.folder
        (folder / "app").mkdir()
        for name, text in _FILES.items():
            (folder / "app" / name).write_text(text.replace("FOLDER", str(folder)))
        for name in ("record", "backups"):
            (folder / name).mkdir()
            (folder / name).chmod(0o777)
        (folder / "password").write_text(servers.PASSWORD)
        (folder / "keys").write_text(servers.S3_KEYS if self.is_s3 else (folder / "user").read_text())
        m1.flota("swarm", "init", "--advertise-addr", m1.address)
        token = m1.flota("swarm", "join-token", "-q", "worker").strip()
        for name in _OLD[1:]:
            self.lab.nodes[name].flota("swarm", "join", "--token", token, m1.address)
        m1.flota("node", "update", "--label-add", "database=true", "w1")
        shutil.copy(image.archive(), folder / "images.tar")
        m1.flota("image", "load", "-i", f"{folder}/images.tar")
        m1.flota("image", "build", "-t", "shop/db:1", f"{folder}/app")
        servers.target(m1, "offsite", self.url, *self.server_keys, credentials=(folder / "keys").read_text())
        m1.flota("stack", "deploy", "-c", f"{folder}/app/compose.yml", "shop", timeout=600)
        return token

    def _recover(self, token):
        """Returns the seconds that the command took."""
        manager, worker = (self.lab.nodes[name] for name in _NEW)
        access = ["--password-file", f"{self.folder}/password", "--credentials-file", f"{self.folder}/keys"]
        access += [*self.server_keys, self.url]
        self._typed(manager.name, "backup", "contents", *access)
        began = time.monotonic()
        with ThreadPoolExecutor() as pool:
            running = pool.submit(
                self._typed, manager.name, "recover", "--force", "--map", f"w1={worker.name}", *access
            )
            wait_until(lambda: running.done() or manager.flota("node", "ls", check=False), "the manager", 300, 1)
            if not running.done():
                worker.flota("swarm", "join", "--token", token, manager.address)
            running.result()
        return time.monotonic() - began

    def _typed(self, name, *words):
        done = self.lab.nodes[name].exec(["flota", *words], timeout=900)
        self.say(f"{name}# flota {' '.join(words)}\n{done.stdout}{done.stderr}".rstrip())

    def _in_database(self, script):
        return self.lab.nodes[_NEW[0]].flota("exec", "shop_db", "sh", "-c", script).strip()

    def _acknowledged(self):
        file = self.folder / "record/acknowledged"
        return file.read_text().split("\n")[:-1] if file.exists() else []
