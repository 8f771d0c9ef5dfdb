"""The steps of the PostgreSQL example."""

import secrets
from functools import cached_property

from bench.replication.example import Step, StepFailed
from bench.replication.postgres_stack import ETCD, PostgresStack, hostname
from bench.replication.swarm import MANAGERS, wait_until
from bench.replication.terminal import converse

_BACKUPS = "postgres_backups"
_SETTINGS = """ALTER ROLE app CREATEDB; ALTER ROLE app SET work_mem = '7MB';
    ALTER DATABASE app SET lock_timeout = '77s'; REVOKE TEMPORARY ON DATABASE app FROM PUBLIC"""
_HAS_SETTINGS = """SELECT rolcreatedb AND rolconfig = '{work_mem=7MB}' AND current_setting('lock_timeout') = '77s'
    AND NOT has_database_privilege('public', 'app', 'TEMPORARY') FROM pg_roles WHERE rolname = 'app'"""


class Postgres(PostgresStack):
    spare_nodes = 3

    def steps(self) -> list[Step]:
        return [
            Step("update", self._update, planned=True),
            Step("drain", self.drain, planned=True),
            Step("rolling reboot", self.reboot, planned=True),
            Step("node lost", self.lose_node),
            Step("power cut", self.cut_power),
            Step("new password", self._change_password),
            Step("reinit", self._reinitialize, planned=True),
            Step("damaged member", self._repair_member),
            Step("damaged etcd", self._repair_etcd),
            Step("restore", self._restore_without_first_member),
            Step("restore in a new stack", self._restore_in_new_stack),
            Step("grow and shrink", self._grow_and_shrink),
            Step("dead node", self._replace_node),
            Step("lost majority", self._recover_majority),
        ]

    @cached_property
    def _free_node(self) -> str:
        """A node without members: the fourth member leaves it again, and then it replaces the dead node."""
        return self.swarm.add_node()

    def _update(self) -> None:
        """Change a variable of every service, which replaces all six members."""
        self.deploy_with("    environment:\n", "    environment:\n      VERSION: 2\n")

    def _change_password(self) -> None:
        ((prompt,),) = self.swarm.guide.blocks("Connect to the primary")
        password = secrets.token_hex()
        file = self.swarm.folder / "password"
        file.write_text(password)
        self.deploy_with("app-password: {x-generate: true}", f"app-password: {{file: {file}}}")
        dialogue = [("app=#", r"\password app"), ("password for", password), ("again", password), ("app=#", r"\q")]
        converse(self.swarm, prompt, dialogue)
        self.remove_client()
        self.start_client()

    def _reinitialize(self) -> None:
        (reinit,), _, _ = self.swarm.guide.blocks("Replace a dead member")
        (replica,) = self.members("Replica")
        self.swarm.flota("exec", replica, "touch", "/data/postgres/former")
        self.swarm.follow(reinit, {"pg-3": hostname(replica)})
        wait_until(
            lambda: not self.swarm.flota("exec", replica, "find", "/data", "-maxdepth", "2", "-name", "former"),
            "no new copy",
        )

    def _repair_member(self) -> None:
        """Damage the primary, so that a failover comes first."""
        (list_members, empty), _ = self.swarm.guide.blocks("Repair a damaged member")
        member = self.primary()
        self._damage(member, "/data/postgres/PG_VERSION")
        wait_until(lambda: self.members("Leader") not in ([], [member]), "no other member is the primary")
        self.swarm.follow(list_members)
        self.swarm.follow(empty, {"postgres_pg.3": member})

    def _repair_etcd(self) -> None:
        _, (check, empty) = self.swarm.guide.blocks("Repair a damaged member")
        member = f"{ETCD}.1"
        earlier = self._failed_tasks(member)
        self._damage(member, "/data/etcd/member/wal/*.wal")
        wait_until(lambda: len(self._failed_tasks(member) - earlier) >= 2, f"{member} does not crash")
        self.swarm.follow(check)
        self.swarm.follow(empty, {"postgres_etcd.2": member})

    def _damage(self, member: str, files: str) -> None:
        """Overwrite the start of a member's files, and kill its task."""
        overwrite = f"for file in {files}; do yes | head -c 64 | dd of=$file conv=notrunc; done"
        self.swarm.flota("exec", member, "sh", "-c", overwrite)
        self.swarm.flota("task", "kill", member)

    def _failed_tasks(self, member: str) -> set[str]:
        tasks = self.swarm.flota("service", "ps", "--format", "{{.ID}} {{.Name}} {{.CurrentState}}", ETCD)
        return {line.split()[0] for line in tasks.splitlines() if f"{member} Failed" in line}

    def _back_up(self) -> None:
        """Remove the client, so that the backup has all rows, and make a backup with settings to look for."""
        (back_up,), _, _ = self.swarm.guide.blocks("Back up and restore")
        self.remove_client()
        self.query(self.primary(), _SETTINGS)
        self.swarm.follow(back_up)

    def _restore(self) -> None:
        _, commands, _ = self.swarm.guide.blocks("Back up and restore")
        self.query(self.primary(), "DROP TABLE IF EXISTS rows; ALTER ROLE app RESET ALL; ALTER DATABASE app RESET ALL")
        for command in commands:
            self.swarm.follow(command)
        if self.query(self.primary(), _HAS_SETTINGS) != ["t"]:
            raise StepFailed("the restore has lost settings or grants")
        self.start_client()

    def _restore_without_first_member(self) -> None:
        """Back up and restore while the first member replays nothing, so that it never learns of the new database."""
        first = f"{self.service}.1"
        self.query(first, "SELECT pg_wal_replay_pause()")
        self._back_up()
        self._restore()
        self.query(first, "SELECT pg_wal_replay_resume()")

    def _restore_in_new_stack(self) -> None:
        """Send a backup to a target, remove the stack with its volumes and secrets, and begin again."""
        _, _, (fetch,) = self.swarm.guide.blocks("Back up and restore")
        flota = self.swarm.flota
        target = self.swarm.folder / "target"
        target.mkdir()
        flota("secret", "create", "backup-password", "-", input=secrets.token_hex())
        flota("backup", "target", "create", "--password-secret", "backup-password", "nas", str(target))
        self.deploy_with("# backups:", "backups:")
        self._back_up()
        flota("volume", "backup", "create", _BACKUPS)
        flota("stack", "rm", "postgres")
        for name, node in self._volumes().items():
            flota("volume", "rm", "--force", "--node", node, name)
        for name in flota("secret", "ls", "--filter", "name=postgres_", "--format", "{{.Name}}").split():
            flota("secret", "rm", name)
        self.swarm.follow(fetch)
        self.deploy_with()
        wait_until(self.is_whole, "the new stack is not ready")
        self.make_primary(f"{self.service}.2")
        self._restore()

    def _grow_and_shrink(self) -> None:
        """Add a member, make it the primary, and scale it away."""
        (grow,), (shrink,) = self.swarm.guide.blocks("Grow and shrink")
        node = self._free_node
        self.swarm.follow(grow)
        self.swarm.flota("service", "update", "--env-add", "PGHOST=pg-1,pg-2,pg-3,pg-4", "client")
        self.wait_until_whole()
        self.make_primary(f"{self.service}.4")
        self.wait_until_whole()
        if self.node_of_primary() != node:
            raise StepFailed(f"the fourth member is not on {node}")
        self.swarm.follow(shrink)
        self.swarm.flota("service", "update", "--env-add", "PGHOST=pg-1,pg-2,pg-3", "client")

    def _replace_node(self) -> None:
        """Lose the node with the primary and the backups for good, and then restore from the backups' copy."""
        _, (*commands, list_members), (promote,) = self.swarm.guide.blocks("Replace a dead member")
        node = self.node_of_primary()
        self._back_up()
        # A move leaves a complete copy behind.
        if self._volumes()[_BACKUPS] == node:
            self.swarm.flota("volume", "move", _BACKUPS, self._free_node)
        self.swarm.flota("volume", "move", _BACKUPS, node)
        names = {
            "m2": node,
            "m4": self._free_node,
            "etcd-2": hostname(self._member_on(node, ETCD)),
            "pg-3": hostname(self._member_on(node, self.service)),
        }
        self.swarm.lab.kill(node)
        self._wait_until_down(node)
        for command in commands:
            # `status` exits with an error while it lists problems.
            self.swarm.follow(command, names, check=not command.startswith("flota status"))
        wait_until(lambda: self.swarm.follow(list_members).count("streaming") == 2, "the member does not stream")
        self.swarm.follow(promote)
        self._restore()

    def _recover_majority(self) -> None:
        """Lose the nodes of the primary and of its synchronous replica, and with them the managers' quorum."""
        (recover_swarm,), (*commands, list_members), (promote,) = self.swarm.guide.blocks(
            "Recover from a lost majority"
        )
        nodes = self.swarm.nodes_of(self.service)
        # The survivor has to be on a manager.
        for member in (member for member, node in nodes.items() if node not in MANAGERS):
            self.make_primary(member)
            self.wait_until_whole()
        (survivor,) = self.members("Replica")
        lost = [self.node_of_primary(), nodes[self.members("Sync Standby")[0]]]
        names = {
            "m2": lost[0],
            "m3": lost[1],
            "postgres_etcd.1": self._member_on(nodes[survivor], ETCD),
            "pg-1": hostname(survivor),
        }
        for slot, node in enumerate(lost, start=2):
            names[f"m{slot + 2}"] = self.swarm.add_node()
            names[f"etcd-{slot}"] = hostname(self._member_on(node, ETCD))
            names[f"pg-{slot}"] = hostname(self._member_on(node, self.service))
        for node in lost:
            self.swarm.lab.kill(node)
        self.swarm.follow(recover_swarm)
        wait_until(lambda: self._is_unhealthy(names["postgres_etcd.1"]), "the survivor's etcd is still healthy")
        for command in commands:
            self.swarm.follow(command, names)
        # etcd has no majority while its second member joins.
        wait_until(lambda: "Member" in self.swarm.follow(list_members), "Patroni lists no members")

        def is_promoted() -> bool:
            """Patroni refuses until the survivor has registered again and the former primary's lock has expired."""
            self.swarm.follow(promote, names, check=False)
            return self.members("Leader") == [survivor]

        wait_until(is_promoted, "the survivor is not the primary")

    def _is_unhealthy(self, member: str) -> bool:
        template = "{{.Name}} {{.CurrentState}}"
        tasks = self.swarm.flota(
            "service", "ps", "-f", "desired-state=running", "--format", template, ETCD, check=False
        )
        return any(line.startswith(f"{member} ") and "not ready" in line for line in tasks.splitlines())

    def _member_on(self, node: str, service: str) -> str:
        return next(member for member, home in self.swarm.nodes_of(service).items() if home == node)

    def _volumes(self) -> dict[str, str]:
        """Return the node of each volume."""
        listed = self.swarm.flota("volume", "ls", "--format", "{{.Name}} {{.Node}}")
        return dict(map(str.split, listed.splitlines()))

    def _wait_until_down(self, node: str) -> None:
        def is_down() -> bool:
            return f"{node} Down" in self.swarm.flota(
                "node", "ls", "--format", "{{.Hostname}} {{.Status}}", check=False
            )

        wait_until(is_down, f"{node} is not down")
