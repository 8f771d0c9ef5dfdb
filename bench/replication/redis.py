"""The steps of the Redis example. Its client is redis_client.sh, and its partitions are in redis_partitions.py."""

import re
import shutil
from functools import partial
from pathlib import Path

from bench.replication import redis_partitions
from bench.replication.example import Example, Step, StepFailed
from bench.replication.guide import ROOT
from bench.replication.swarm import MANAGERS, Swarm, wait_until
from flota.lab import LabError

_COMPOSE_FILE = "stacks/examples/redis/compose.yml"
_IMAGE = "flota-redis:8"
_SENTINELS = "redis_sentinel"
_CLIENT_SECRET = "source=redis_password,env=REDISCLI_AUTH"
# A power cut can leave zeros at the end of a file.
_DAMAGE_LOG = "head -c 4096 /dev/zero >>$(ls appendonlydir/*.incr.aof | tail -n 1); redis-cli shutdown nosave"
_SURVEY = """
for sentinel in sentinel-1 sentinel-2 sentinel-3; do
  printf 'sentinel %s main\\n' master replicas sentinels | timeout 2 redis-cli -h $sentinel -p 26379
done
timeout 2 redis-cli -h "$(primary)" info replication
"""


class Redis(Example):
    service = "redis_redis"
    spare_nodes = 3

    def __init__(self, swarm: Swarm) -> None:
        super().__init__(swarm)
        # Active nodes without a member.
        self._free_nodes: list[str] = []

    def deploy(self) -> None:
        ((deploy, name_primary),) = self.swarm.guide.blocks("Redis")
        self.swarm.deploy(deploy, (ROOT / _COMPOSE_FILE).parent, _IMAGE)
        self.swarm.follow(name_primary)
        shutil.copy(Path(__file__).with_name("redis_client.sh"), self.swarm.folder)
        flags = (
            "--name=client",
            "--user=0",
            "--constraint=node.reserved-for==client",
            "--network=redis_default",
            f"--secret={_CLIENT_SECRET}",
            f"--mount=type=bind,source={self.swarm.folder},target=/srv",
        )
        self.swarm.flota("service", "create", *flags, _IMAGE, "bash", "/srv/redis_client.sh", "/srv/log")

    def steps(self) -> list[Step]:
        partition = partial(redis_partitions.cut_off_primary, self)
        return [
            Step("partition, replica back first", partial(partition, successor_first=False)),
            Step("partition, successor back first", partial(partition, successor_first=True)),
            Step("drain", self.drain, planned=True),
            Step("rolling reboot", self.reboot, planned=True),
            Step("node lost", self.lose_node),
            Step("power cut", self.cut_power),
            Step("damaged member", self._empty_damaged_member),
            Step("damaged log", self._repair_log),
            Step("new password", self._change_password),
            Step("grow and shrink", self._grow_and_shrink, planned=True),
            Step("dead member", self._replace_dead_member),
            Step("lost majority", self._recover_lost_majority),
        ]

    def primary(self) -> str:
        return self._slot(self.swarm.flota("exec", _SENTINELS, "primary"))

    def switch_over(self) -> None:
        # Sentinel does not stop a running primary's writes, so the rows of those seconds would be lost.
        former = self.primary()
        self._ask(former, "config set min-replicas-to-write 9")
        wait_until(lambda: self._ask_sentinel(1, "failover main") == ["OK"], "the Sentinel starts no failover")
        wait_until(lambda: self.primary() != former, "the Sentinels name no other primary")
        self._ask(former, f"replicaof {_hostname(self.primary())} 6379")
        self._ask(former, "config set min-replicas-to-write 1")

    def is_whole(self) -> bool:
        """Whether all tasks run, and all Sentinels are connected to each other, one primary and its replicas."""
        try:
            services = self.swarm.flota("stack", "services", "--format", "{{.Name}} {{.Replicas}}", "redis")
            ready = dict(re.findall(r"^(\S+) (\d+)/\2\b", services, re.MULTILINE))
            if len(ready) < 2:
                return False
            survey = self.swarm.flota("exec", _SENTINELS, "sh", "-c", _SURVEY)
        except LabError:
            return False
        replicas = int(ready[self.service]) - 1
        connections = ["master", *["slave"] * replicas, "sentinel", "sentinel"]
        return (
            re.findall(r"^flags\n(.+)", survey, re.MULTILINE) == connections * 3
            and len(set(re.findall(r"^name\nmain\nip\n(.+)", survey, re.MULTILINE))) == 1
            and survey.count("state=online") == replicas
        )

    def stored_rows(self, member: str) -> set[int]:
        return set(map(int, self._ask(member, "smembers rows")))

    def _ask(self, member: str, command: str) -> list[str]:
        return self.swarm.flota("exec", member, "redis-cli", *command.split()).split()

    def _ask_sentinel(self, number: int, command: str) -> list[str]:
        return self._ask(f"{_SENTINELS}.{number}", f"-p 26379 sentinel {command}")

    def _slot(self, hostname: str) -> str:
        return f"{self.service}.{hostname.strip().removeprefix('redis-')}"

    def _free_node(self) -> str:
        return self._free_nodes.pop() if self._free_nodes else self.swarm.add_node()

    def _damage(self, member: str) -> None:
        """Damage a member's log, and wait until the member has failed to start with it."""
        failures = self._failed_starts()
        self.swarm.flota("exec", member, "sh", "-c", _DAMAGE_LOG, check=False)
        wait_until(lambda: self._failed_starts() > failures, "the damaged member does not crash")

    def _failed_starts(self) -> int:
        return self.swarm.flota("service", "logs", self.service, check=False).count("Bad file format")

    def _empty_damaged_member(self) -> None:
        (name_primary, empty), _ = self.swarm.guide.blocks("Repair a damaged Redis member")
        damaged = self.primary()
        self._damage(damaged)
        others = set(self.swarm.nodes_of(self.service)) - {damaged}
        wait_until(lambda: self._slot(self.swarm.follow(name_primary)) in others, "the damaged member stays primary")
        self.swarm.follow(empty, {"redis_redis.3": damaged})

    def _repair_log(self) -> None:
        _, (repair,) = self.swarm.guide.blocks("Repair a damaged Redis member")
        damaged = self.primary()
        self._damage(damaged)
        self.swarm.follow(repair, {"redis_redis.3": damaged})

    def _change_password(self) -> None:
        ((deploy, wait),) = self.swarm.guide.blocks("Change the password of Redis")
        former = self.swarm.flota("exec", self.service, "cat", "/run/secrets/password")
        (self.swarm.folder / "password").write_text('a "new" pass\\word\n')
        edited = self.swarm.folder / "compose.yml"
        edited.write_text((ROOT / _COMPOSE_FILE).read_text().replace("x-generate: true", "file: password"))
        self.swarm.follow(deploy, {_COMPOSE_FILE: str(edited)})
        self.swarm.flota("service", "update", "--secret-rm=redis_password", f"--secret-add={_CLIENT_SECRET}", "client")
        self.swarm.follow(wait, {_COMPOSE_FILE: str(edited)})
        for service, port in ((self.service, "6379"), (_SENTINELS, "26379")):
            for member in self.swarm.nodes_of(service):
                answer = self.swarm.flota("exec", member, "redis-cli", "-p", port, "auth", former)
                if "WRONGPASS" not in answer:
                    raise StepFailed(f"{member} answers the former password with {answer.strip()}")

    def _grow_and_shrink(self) -> None:
        """Add a member, make it the primary, and remove it."""
        (grow,), (shrink, forget) = self.swarm.guide.blocks("Grow and shrink Redis")
        added = f"{self.service}.4"
        self._free_nodes.append(self._free_node())
        self.swarm.follow(grow)
        self._ask(added, "config set replica-priority 1")
        self.wait_until_whole()
        wait_until(lambda: "slave-priority 1 " in " ".join(self._ask_sentinel(1, "replicas main")), "no new priority")
        self.switch_over()
        self.wait_until_whole()
        self.swarm.follow(shrink)
        for sentinel in self.swarm.nodes_of(_SENTINELS):
            self.swarm.follow(forget, {"redis_sentinel.1": sentinel})

    def _replace_dead_member(self) -> None:
        node = self.node_of_primary()
        volumes = self._volumes_on(node)
        self.swarm.lab.kill(node)
        self.writes.wait_for_one()
        if node in MANAGERS:
            self.swarm.flota("node", "demote", node)
        self._replace(node, volumes)

    def _recover_lost_majority(self) -> None:
        """Kill the nodes of the primary and of one replica. They are demoted first, so the swarm keeps its quorum."""
        ((promote, fail_over, name_primary),) = self.swarm.guide.blocks("Recover Redis from a lost majority")
        nodes = self.swarm.nodes_of(self.service)
        primary = self.primary()
        survivor = max(member for member, node in nodes.items() if member != primary and node in MANAGERS)
        lost = {node: self._volumes_on(node) for member, node in nodes.items() if member != survivor}
        manager = self.swarm.lab.nodes[nodes[survivor]]
        for node in set(lost) & set(MANAGERS):
            manager.flota("node", "demote", node)
        roles = ("node", "ls", "--format", "{{.ManagerStatus}}")
        wait_until(lambda: manager.flota(*roles, check=False).split() == ["Leader"], "the nodes are not demoted")
        # The primary dies first, so that it acknowledges no row that only the other lost node has.
        for node in sorted(lost, key=lambda node: node != nodes[primary]):
            self.swarm.lab.kill(node)
        wait_until(lambda: self.swarm.flota("node", "ls").count("Down") == len(lost), "the nodes are not down")
        self.swarm.follow(promote, {"redis_redis.2": survivor})
        wait_until(lambda: self.swarm.follow(fail_over).strip() == "OK", "the Sentinel starts no failover")
        wait_until(lambda: self._slot(self.swarm.follow(name_primary)) == survivor, "the survivor is not the primary")
        for node, volumes in lost.items():
            self._replace(node, volumes)

    def _volumes_on(self, node: str) -> dict[str, str]:
        """Return the volumes of a node's two members, by the guide's sample names."""
        samples = {"redis_redis-3": self.service, "redis_sentinel-2": _SENTINELS}
        return {
            sample: member.replace(".", "-")
            for sample, service in samples.items()
            for member, home in self.swarm.nodes_of(service).items()
            if home == node
        }

    def _replace(self, node: str, volumes: dict[str, str]) -> None:
        (commands,) = self.swarm.guide.blocks("Replace a dead Redis member")
        self.swarm.flota("node", "rm", "--force", node)
        names = volumes | {"m4": self._free_node()}
        for command in commands:
            self.swarm.follow(command, names)


def _hostname(member: str) -> str:
    return f"redis-{member.rpartition('.')[2]}"
