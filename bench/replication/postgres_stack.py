"""The PostgreSQL example in a lab: its members, their roles and rows, and its client (postgres_client.py)."""

import json
import shutil
from pathlib import Path

from bench.replication.example import Example
from bench.replication.guide import ROOT
from bench.replication.swarm import wait_until
from flota.lab import LabError

FOLDER = ROOT / "stacks/examples/postgres"
ETCD = "postgres_etcd"
_IMAGE = "flota-postgres:17"


def hostname(member: str) -> str:
    """Return `pg-2` for `postgres_pg.2`. The name of the member's volume ends with it."""
    return member.removeprefix("postgres_").replace(".", "-")


class PostgresStack(Example):
    service = "postgres_pg"

    def deploy(self) -> None:
        ((deploy, list_members),) = self.swarm.guide.blocks("Run a replicated database")
        self.swarm.deploy(deploy, FOLDER, _IMAGE)
        self.swarm.follow(list_members)
        self.start_client()

    def deploy_with(self, old: str = "", new: str = "") -> None:
        """Deploy without a build, after a replacement in a copy of the file. Later deploys keep the replacement."""
        copy = self.swarm.folder / "postgres"
        if not copy.exists():
            shutil.copytree(FOLDER, copy)
        file = copy / "compose.yml"
        file.write_text(file.read_text().replace(old, new))
        self.swarm.flota("stack", "deploy", "-c", str(file), "postgres")

    def start_client(self, members: int = 3) -> None:
        shutil.copy(Path(__file__).with_name("postgres_client.py"), self.swarm.folder)
        flags = (
            "--name=client",
            "--user=0",
            "--init",
            "--update-monitor=1s",
            "--constraint=node.reserved-for==client",
            "--network=postgres_default",
            f"--env=PGHOST={','.join(f'pg-{slot}' for slot in range(1, members + 1))}",
            "--secret=source=postgres_app-password,env=PGPASSWORD",
            f"--mount=type=bind,source={self.swarm.folder},target=/srv",
        )
        # The node that has built the image, and knows its tag, may be gone.
        template = "{{.Spec.TaskTemplate.ContainerSpec.Image}}"
        image = self.swarm.flota("service", "inspect", "--format", template, self.service).strip()
        self.swarm.flota("service", "create", *flags, image, "python3", "/srv/postgres_client.py", "/srv/log")

    def remove_client(self) -> None:
        self.swarm.flota("service", "stop", "client")
        self.swarm.flota("service", "rm", "client")

    def members(self, role: str) -> list[str]:
        """Return the working members with a role of Patroni's: "Leader", "Sync Standby" or "Replica"."""
        listed = json.loads(self.swarm.flota("exec", self.service, "patronictl", "list", "--format", "json"))
        state = "running" if role == "Leader" else "streaming"
        names = [member["Member"] for member in listed if (member["Role"], member["State"]) == (role, state)]
        return [f"{self.service}.{name.removeprefix('pg-')}" for name in names]

    def primary(self) -> str:
        (primary,) = self.members("Leader")
        return primary

    def switch_over(self) -> None:
        (standby,) = self.members("Sync Standby")
        self.make_primary(standby)

    def make_primary(self, member: str) -> None:
        if member != self.primary():
            self.swarm.flota("exec", self.service, "patronictl", "failover", "--force", "--candidate", hostname(member))
            wait_until(lambda: self.members("Leader") == [member], f"{member} is not the primary")

    def is_whole(self) -> bool:
        """Whether all members are ready, every member of etcd answers, and the primary streams to all replicas."""
        try:
            services = self.swarm.flota("stack", "services", "--format", "{{.Name}} {{.Replicas}}", "postgres")
            replicas = dict(line.split()[:2] for line in services.splitlines())
            if replicas[ETCD] != "3/3" or replicas[self.service] not in ("3/3", "4/4"):
                return False
            self.swarm.flota("exec", ETCD, "etcdctl", "endpoint", "health", "--cluster")
            leaders = self.members("Leader")
            query = "SELECT sync_state FROM pg_stat_replication WHERE state = 'streaming' ORDER BY 1 DESC"
            expected = ["sync", *["async"] * (int(replicas[self.service][0]) - 2)]
            return bool(leaders) and self.query(leaders[0], query) == expected and bool(self.members("Sync Standby"))
        except LabError:
            return False

    def stored_rows(self, member: str) -> set[int]:
        return set(map(int, self.query(member, "SELECT number FROM rows")))

    def query(self, member: str, query: str) -> list[str]:
        return self.swarm.flota("exec", member, "psql", "-qAt", "-d", "app", "-c", query).split()
