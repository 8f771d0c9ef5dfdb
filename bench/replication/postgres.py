"""The steps of the PostgreSQL example. Its client is postgres_client.py."""

import shutil
from pathlib import Path

from bench.replication.example import Example, Step
from bench.replication.guide import ROOT
from flota.lab import LabError

_FOLDER = ROOT / "stacks/examples/postgres"
_IMAGE = "flota-postgres:17"
_UPDATE = "services: {etcd: {environment: {VERSION: '2'}}, pg: {environment: {VERSION: '2'}}}"


class Postgres(Example):
    service = "postgres_pg"
    spare_nodes = 0

    def deploy(self) -> None:
        ((deploy, list_members),) = self.swarm.guide.blocks("Run a replicated database")
        self.swarm.deploy(deploy, _FOLDER, _IMAGE)
        self.swarm.follow(list_members)
        shutil.copy(Path(__file__).with_name("postgres_client.py"), self.swarm.folder)
        flags = (
            "--name=client",
            "--user=0",
            "--constraint=node.reserved-for==client",
            "--network=postgres_default",
            "--secret=source=postgres_app-password,env=PGPASSWORD",
            f"--mount=type=bind,source={self.swarm.folder},target=/srv",
        )
        self.swarm.flota("service", "create", *flags, _IMAGE, "python3", "/srv/postgres_client.py", "/srv/log")

    def steps(self) -> list[Step]:
        return [
            Step("update", self._update, planned=True),
            Step("drain", self.drain, planned=True),
            Step("rolling reboot", self.reboot, planned=True),
            Step("node lost", self.lose_node),
            Step("power cut", self.cut_power),
        ]

    def primary(self) -> str:
        members = self.swarm.nodes_of(self.service)
        (primary,) = (member for member in members if self._query(member, "SELECT pg_is_in_recovery()") == ["f"])
        return primary

    def switch_over(self) -> None:
        (standby,) = self._query(
            self.primary(), "SELECT application_name FROM pg_stat_replication WHERE sync_state = 'sync'"
        )
        self.swarm.flota("exec", self.service, "patronictl", "switchover", "--force", "--candidate", standby)

    def is_whole(self) -> bool:
        replicas = "SELECT sync_state FROM pg_stat_replication WHERE state = 'streaming' ORDER BY 1"
        try:
            if self.swarm.flota("stack", "services", "--format", "{{.Replicas}}", "postgres").count("3/3") < 2:
                return False
            self.swarm.flota("exec", "postgres_etcd", "etcdctl", "endpoint", "health", "--cluster")
            members = self.swarm.nodes_of(self.service)
            return any(self._query(member, replicas) == ["async", "sync"] for member in members)
        except LabError:
            return False

    def stored_rows(self, member: str) -> set[int]:
        return set(map(int, self._query(member, "SELECT number FROM rows")))

    def _query(self, member: str, query: str) -> list[str]:
        return self.swarm.flota("exec", member, "psql", "-At", "-d", "app", "-c", query).split()

    def _update(self) -> None:
        override = self.swarm.folder / "update.yml"
        override.write_text(_UPDATE)
        self.swarm.flota("stack", "deploy", "-c", f"{_FOLDER}/compose.yml", "-c", str(override), "postgres")
