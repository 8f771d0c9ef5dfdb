"""Simulates a team's week from a seed: commits, reverts, new digests, manual changes, drains and failovers.

Actions come in bursts, so that they hit releases in progress. After each burst, flota's reported state is compared with
the running tasks. Every evening the team undoes its manual interventions, and the last good commit must then run.
"""

import asyncio
import copy
from contextlib import suppress
from random import Random

from flota.manager.controllers.stacks import release
from flota.manager.operations.services import services, update_controls
from flota.manager.operations.swarm import git_sync
from flota.rpc.errors import FailedPrecondition
from flota.specs.stacks.git_sync import state_of
from flota.specs.task_states import is_replica
from flota.v1.types_pb2 import NodeAvailability
from tests.simulation.orchestration.followed import digest, followed
from tests.simulation.releases.shop import Commit, Layout, Shop, name_of, tag_of

_DAYS, _BURSTS_A_DAY = 5, 3
# Seconds after which a release has ended or is held, and the next poll is over.
_SETTLE_TIMEOUT = 1500.0
_POLL_INTERVAL = 60.0
_TRUE_STATE, _LAST_GOOD = "the state shown is true", "the last good commit runs in the end"


def layout_of(seed):
    rng = Random(seed)
    migrates_by_job = seed % 2 == 1
    return Layout(
        migrates_by_job,
        # Only `depends_on` tells flota that a job is a migration.
        worker_depends=migrates_by_job or rng.random() < 0.5,
        canary=rng.choice(["", "continue", "pause"]),
        failure_action=rng.choice(["pause", "rollback"]),
        holds_failures=seed % 3 == 2,
        undo_drift=seed % 4 == 3,
    )


class Team:
    def __init__(self, world, seed):
        self.world, self.rng, self.layout = world, Random(f"team {seed}"), layout_of(seed)
        # The commits, by their id in the repository.
        self.commits = {"c1": Commit()}
        self.tip = Commit()
        self.codes = self.digests = 1
        self.good_digest = digest("1")
        # Manual changes to the stack since the last evening.
        self.replicas, self.drained, self.is_suspended, self.has_aborted = 0, None, False, False
        self.has_paused = False

    async def work(self):
        fields = {"holds_failures": self.layout.holds_failures, "undo_drift": self.layout.undo_drift}
        self.world.note(str(self.layout))
        await self.world.follow(self.tip.text(self.layout), **fields)
        await self._evening()
        self.world.ledger.latency = (0.001, 0.05)
        actions = [
            *(self.good_commit, self.bad_commit) * 3,
            *(self.unrelated_commit, self.revert, self.change_leader) * 2,
            *(self.new_digest, self.stop, self.scale, self.drain, self.suspend, self.abort, self.pause),
        ]
        for _ in range(_DAYS):
            for _ in range(_BURSTS_A_DAY):
                for action in self.rng.choices(actions, k=self.rng.randint(1, 5)):
                    self.world.note(f"{action.__name__}, while {self._shown}")
                    await action()
                    await self.world.pass_time(self.rng.choice((2, 20, 50, 90, 200)) * self.rng.uniform(0.5, 1.5))
                await self._settle()
                self._check_state()
            await self._evening()

    # The team's actions.

    async def good_commit(self):
        self._push(self._next(""))

    async def bad_commit(self):
        self._push(self._next(self.rng.choice(["migration", "web", "worker", "database", "file"])))

    async def unrelated_commit(self):
        self._push(self.tip)

    async def revert(self):
        """Push a revert to the last good code, without downgrading the database."""
        older = [one for one in self.commits.values() if not one.flaw and one.code < self.tip.code]
        self._push(Commit(older[-1].code if older else 1, self.tip.database))

    async def new_digest(self):
        self.digests += 1
        self.world.servers.push_image(str(self.digests))
        if self.rng.random() < 0.4:
            self.world.bad_digests += (digest(str(self.digests)),)
        else:
            self.good_digest = digest(str(self.digests))

    async def stop(self):
        if not self.layout.undo_drift:
            name = self.rng.choice(["db", "worker", "web"])
            self.world.note(f"  {name}")
            await self._edit(name, lambda spec: setattr(spec, "stopped", True))
            self.world.stopped.add(name)

    async def scale(self):
        self.replicas = self.rng.randint(2, 4)
        await self._edit("worker", lambda spec: setattr(spec.replicated, "replicas", self.replicas))

    async def drain(self):
        """Drain a random node other than the database's node."""
        await self._activate()
        self.drained = self.rng.choice(list(self.world.agents)[1:])
        await self.world.set_availability(self.drained, NodeAvailability.NODE_AVAILABILITY_DRAIN)

    async def change_leader(self):
        """Trigger a failover during one of the release's next writes, if they happen soon."""
        with self.world.store.watch("stack_run", "followed_stack") as changes, suppress(TimeoutError):
            async with asyncio.timeout(_POLL_INTERVAL):
                for _ in range(self.rng.randint(1, 4)):
                    await changes.next()
        await self.world.change_leader()

    async def suspend(self):
        self.is_suspended = not self.is_suspended
        await self.world.do(git_sync.suspend, "shop", self.is_suspended)

    async def abort(self):
        """Abort a release that is held or at its canary."""
        with suppress(FailedPrecondition):
            await self.world.do(release.abort, "shop")
            self.has_aborted = True

    async def pause(self):
        """Pause the next update of web or the worker, if one begins soon."""
        name = f"shop_{self.rng.choice(['web', 'worker'])}"
        for _ in range(30):
            with suppress(FailedPrecondition):
                await self.world.do(update_controls.pause_update, name)
                self.world.note(f"  {name}")
                self.has_paused = True
                return
            await self.world.pass_time(4)

    def _next(self, flaw):
        self.codes += 1
        upgrades = flaw == "database" or self.rng.random() < 0.4
        return Commit(self.codes, self.tip.database + upgrades, flaw)

    def _push(self, commit):
        id = self.world.servers.push(commit.text(self.layout))
        self.commits[id] = self.tip = commit
        self.world.note(f"  {id}: {commit}")

    async def _edit(self, name, change):
        def write(tx, op):
            spec = copy.deepcopy(tx.services.by_name(f"shop_{name}").spec)
            change(spec)
            services.update_service(tx, op, f"shop_{name}", spec)

        await self.world.do(write)

    async def _activate(self):
        if self.drained:
            await self.world.set_availability(self.drained, NodeAvailability.NODE_AVAILABILITY_ACTIVE)

    # Checks of the expected outcome.

    @property
    def _shown(self):
        return f"{self.world.status.commit} {': '.join(state_of(self.world.status))}"

    async def _settle(self):
        """Wait until the state has been the same for three polls, and is not that of a running release."""
        deadline, before = self.world.clock.now() + _SETTLE_TIMEOUT, None
        while before != self._shown or self.world.state[0] in ("deploying", "rolling back", "pending"):
            self.world.require(self.world.clock.now() < deadline, _LAST_GOOD, f"it stays at {self._shown}")
            before = self._shown
            await self.world.pass_time(3 * _POLL_INTERVAL)
        self.world.note(f"settled: {self._shown}")

    def _other_versions(self, commit):
        """The services whose spec or running tasks have another image than the commit."""
        found = [(name, tag_of(self.world.service(f"shop_{name}").spec.task)) for name in commit.images]
        found += [(name_of(task), tag_of(task.spec)) for task in self.world.running() if is_replica(task)]
        return sorted({name for name, tag in found if commit.images.get(name, tag) != tag})

    def _check_state(self):
        world, (state, note) = self.world, state_of(self.world.status)
        running, branch = self.commits[world.status.commit], world.servers.branch
        others = self._other_versions(running)

        def require(condition, text):
            world.require(condition, _TRUE_STATE, f"{self._shown}, but {text}")

        require(state in ("synced", "drifted", "failed", "held", "suspended"), "nothing is wrong with the repository")
        require(running.flaw != "migration" or self._hides_flaw(running), "the migration of that commit fails")
        if state in ("synced", "drifted"):
            require(world.status.commit == branch, f"the branch is at {branch}")
            require(not others, f"{others} run another version")
            worker = world.service("shop_worker").spec
            has_drift = bool(world.stopped) or worker.replicated.replicas != 1
            require(has_drift == (state == "drifted"), "the changes by hand say otherwise")
        elif state == "failed":
            require(world.status.failed_commit == branch, f"the branch is at {branch}")
            require(self.tip.flaw or self.has_aborted, "that commit is good")
            require(
                all(f"shop_{name}" in note.partition("a mix of versions")[2] for name in others),
                f"{others} run another version",
            )
        if self.replicas and not self.layout.undo_drift:
            has = world.service("shop_worker").spec.replicated.replicas
            world.require(has == self.replicas, "nothing stopped by hand is started", f"the worker is scaled to {has}")

    def _hides_flaw(self, commit):
        return "web" in self.world.stopped and not self.layout.migrates_by_job

    async def _evening(self):
        world = self.world
        world.note("evening")
        await self._activate()
        for name in sorted(world.stopped):
            world.stopped.remove(name)
            await self._edit(name, lambda spec: setattr(spec, "stopped", False))
        if self.is_suspended:
            await self.suspend()
        if self.has_aborted:
            await self.good_commit()
        elif self.tip.flaw:
            await self.rng.choice([self.revert, self.good_commit])()
        if world.servers.image.digest != self.good_digest:
            world.servers.push_image(f"fix {self.digests}")
            self.good_digest = world.servers.image.digest
        self.has_aborted = False
        await self._settle()
        # One promotion for a pause by hand, and one for a canary that has had no requests.
        for _ in range(self.has_paused + (self.layout.canary == "pause")):
            if world.state[0] == "held":
                world.note("promote")
                await world.do(release.promote, "shop")
                await self._settle()
        self.has_paused = False
        await world.pass_time(2 * 3600)
        self._check_state()
        is_deployed = world.status.commit == world.servers.branch and not self._other_versions(self.tip)
        world.require(is_deployed, _LAST_GOOD, f"{self._shown}; the branch is at {world.servers.branch}")
        running = {name_of(task): task.spec.container.image for task in world.running()}
        world.require({"db", "web", "worker", "cache"} <= running.keys(), _LAST_GOOD, f"only {sorted(running)} run")
        world.require(running.get("cache", "").endswith(self.good_digest), _LAST_GOOD, "the cache has another digest")
        await world.pass_time(0)


async def week(seed):
    """Simulate one week. Raises an ExceptionGroup with a Violation if an invariant fails."""
    async with followed(seed, Shop, nodes=3) as world:
        await Team(world, seed).work()
