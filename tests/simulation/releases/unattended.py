"""Mixes commits, moved tags, failed updates, rollbacks, sleep and failovers from a seed.

The checks use only what a user sees: specs, tasks, the stack's state, problems and announcements.
"""

import asyncio
import copy
import json
from contextlib import suppress
from random import Random

from flota.manager.clocks.clock import seconds
from flota.manager.control.services import update_as_requested
from flota.manager.controllers.notifications.deploys import successful_deploys
from flota.manager.operations.services import services, sleep
from flota.manager.operations.swarm import git_sync
from flota.rpc.errors import FailedPrecondition, OutOfSequence
from flota.specs.rollout.updates import is_rolling_back
from flota.v1.control_pb2 import UpdateServiceRequest
from flota.v1.stack_pb2 import DeployInput
from tests.simulation.orchestration.followed import digest, followed
from tests.simulation.releases.shop import Shop, name_of, tag_of
from tests.unit.manager.problems.support import found

NO_REJECTED_DIGEST = "no poll deploys a rejected digest"
DIFFERENCE_IS_SHOWN = "a stack that differs from its commit says so"
WAKES_AS_IT_SLEPT = "a service that served wakes with a version that works"
_BURSTS = 8
# The services whose images come from commits. The cache follows its tag instead.
_APPLICATION = ("api", "web", "mailer")


def compose_file(images, failure_action):
    update = {"update_config": {"order": "start-first"}}
    declared = {name: {"image": image, "deploy": update} for name, image in images.items()}
    declared["web"]["x-flota"] = {"routes": ["web.test"], "sleep_after": "1m"}
    declared["cache"] = {
        "image": "cache:latest",
        "deploy": {"update_config": {"failure_action": failure_action}},
        "x-flota": {"follow_image": True, "follow_image_every": "1m"},
    }
    return json.dumps({"services": declared})


class UnattendedShop(Shop):
    """A world that observes every change of the cache's digest, and every commit that completes."""

    def __post_init__(self):
        super().__post_init__()
        # The images of each commit, by service.
        self.images = {}
        self.rejected = set()
        # The services that the running commit has left old.
        self.left_old = set()
        self.last_rollback_at = 0.0
        # Whether a user's update of the cache is being written.
        self.is_updating = False
        self._cache, self._commit, self._run_id = None, "", ""
        self._cache_was_rolled_back = False

    def _crashes(self, task):
        return super()._crashes(task) or "BROKEN=1" in task.spec.container.env

    def differing(self):
        """The services whose image is not that of the running commit."""
        specs = {name: self.store.services.by_name(f"shop_{name}") for name in _APPLICATION}
        live = {name: tag_of(service.spec.task) for name, service in specs.items() if service is not None}
        return {name for name, image in self.images[self.status.commit].items() if live.get(name) != image}

    def _observe(self):
        before, self._cache = self._cache, self.store.services.by_name("shop_cache")
        if before is not None and _digest_of(before) != _digest_of(self._cache):
            self._observe_digest(_digest_of(before), self._cache)
        if self.store.followed_stacks.by_name("shop") is not None:
            if self.status.commit != self._commit and self._run_id:
                self._observe_commit(self.store.stack_runs.get(self._run_id))
            self._commit, self._run_id = self.status.commit, self.status.run.id
            if self._commit:
                self.left_old &= self.differing()

    def _observe_digest(self, left, cache):
        own = _digest_of(cache)
        runs = self.store.stack_runs.by("stack", "shop")
        # The only runs that a user starts in this world are rollbacks.
        is_stack_rollback = any(not run.finished and not run.unattended for run in runs)
        is_poll = cache.followed_image.spec_version == cache.spec_version and not is_rolling_back(cache)
        is_rollback = not is_poll and (is_rolling_back(cache) or is_stack_rollback) and not self.is_updating
        self.note(f"  the cache goes from {left[7:13]} to {own[7:13]}: {is_poll=}, {is_rollback=}")
        self.require(not is_poll or own not in self.rejected, NO_REJECTED_DIGEST, own[7:13])
        undoes_rollback = self._cache_was_rolled_back and own in self.rejected
        if is_rollback and not undoes_rollback:
            self.rejected.add(left)
        self.rejected.discard(own)
        self._cache_was_rolled_back = is_rollback

    def _observe_commit(self, run):
        # A rollback during the release is the user's answer to it, and nothing that the commit has left.
        self.left_old = self.differing() if self.last_rollback_at < seconds(run.meta.created_at) else set()
        texts = [deploy.text for deploy in successful_deploys(self.store, self.clock.now()) if deploy.id == run.id]
        for text in texts if self.left_old else ():
            self.require("in part" in text, DIFFERENCE_IS_SHOWN, f"{sorted(self.left_old)} are old, but: {text}")


def _digest_of(service):
    return service.spec.task.container.image.partition("@")[2]


class Team:
    def __init__(self, world, seed):
        self.world, self.rng = world, Random(f"unattended {seed}")
        self.failure_action = ("pause", "rollback")[seed % 2]
        self.tip = {"api": "app:1", "web": "app:1"}
        self.versions = ["1"]

    async def work(self):
        self.world.images["c1"] = self.tip
        await self.world.follow(compose_file(self.tip, self.failure_action), undo_drift=self.rng.random() < 0.25)
        actions = [
            *(self.commit, self.move_tag, self.roll_back_service) * 3,
            *(self.deploy_new_digest, self.roll_back_stack, self.break_web, self.nap) * 2,
            *(self.move_tag_back, self.change_leader, self.sync),
        ]
        for _ in range(_BURSTS):
            for action in self.rng.choices(actions, k=self.rng.randint(2, 6)):
                self.world.note(f"{action.__name__}, while {self.world.state}")
                # The managers refuse, for example, a rollback without a target.
                with suppress(FailedPrecondition, OutOfSequence):
                    await action()
                await self.world.pass_time(self.rng.choice((5, 40, 120)) * self.rng.uniform(0.5, 1.5))
            await self.world.pass_time(300)
            await self._check_state()

    async def commit(self):
        number = len(self.world.images) + 1
        # A commit repairs what the one before it has broken.
        names = {name for name, image in self.tip.items() if image.endswith(name)}
        names.update(self.rng.sample(_APPLICATION, self.rng.randint(1, 2)))
        self.tip = self.tip | dict.fromkeys(sorted(names), f"app:{number}")
        if self.rng.random() < 0.2:
            self.tip[min(names)] += f"-{min(names)}"
        self.world.images[self.world.servers.push(compose_file(self.tip, self.failure_action))] = self.tip
        self.world.note(f"  c{number}: {self.tip}")

    async def move_tag(self):
        self.versions.append(version := str(len(self.versions) + 1))
        self.world.servers.push_image(version)
        if self.rng.random() < 0.3:
            self.world.bad_digests += (digest(version),)

    async def move_tag_back(self):
        self.world.servers.push_image(self.rng.choice(self.versions[-3:]))

    async def deploy_new_digest(self):
        """Push an image and deploy it at once, as a pipeline does."""
        await self.move_tag()
        image = f"cache:latest@{self.world.servers.image.digest}"
        self.world.is_updating = True
        try:
            await self._edit("cache", lambda container: setattr(container, "image", image))
        finally:
            self.world.is_updating = False

    async def break_web(self):
        await self._edit("web", lambda container: container.env.append("BROKEN=1"))
        await self.world.pass_time(30)
        await self.nap()
        await self._roll_back("web", 0)

    async def roll_back_service(self):
        name = self.rng.choice(["api", "web", "cache", "cache"])
        history = self.world.store.histories.get(self.world.service(f"shop_{name}").id)
        await self._roll_back(name, self.rng.choice([0, self.rng.choice(history.revisions[-3:]).number]))

    async def roll_back_stack(self):
        revision = self.rng.choice(sorted(self.world.deploys())[-3:])
        self.world.note(f"  to revision {revision}")
        await self.world.submit("RollbackStack", DeployInput(revision=revision))
        self.world.last_rollback_at = self.world.clock.now()
        self.world.left_old.clear()

    async def nap(self):
        world, web = self.world, self.world.service("shop_web")
        has_served = self._serves()
        await world.store.update(lambda tx: sleep.put_to_sleep(tx, [web.id], world.clock.now()))
        await world.pass_time(30)
        await world.store.update(lambda tx: sleep.wake(tx, [web.id]))
        await world.pass_time(30)
        if has_served and world.service("shop_web").spec_version == web.spec_version:
            world.require(self._serves(), WAKES_AS_IT_SLEPT, "web has no task that works")

    async def change_leader(self):
        with self.world.store.watch("service", "followed_stack") as changes, suppress(TimeoutError):
            async with asyncio.timeout(60):
                await changes.next()
        await self.world.change_leader()

    async def sync(self):
        await self.world.do(git_sync.sync, "shop")

    def _serves(self):
        return any(name_of(task) == "web" and not self.world._crashes(task) for task in self.world.running())

    async def _edit(self, name, change):
        def write(tx, op):
            spec = copy.deepcopy(tx.services.by_name(f"shop_{name}").spec)
            del spec.task.container.env[:]
            change(spec.task.container)
            services.update_service(tx, op, f"shop_{name}", spec)

        await self.world.do(write)

    async def _roll_back(self, name, revision):
        def write(tx, op):
            request = UpdateServiceRequest(service_id=f"shop_{name}", rollback_to=revision)
            request.version.CopyFrom(tx.services.by_name(request.service_id).meta.version)
            request.rollback = UpdateServiceRequest.ROLLBACK_PREVIOUS
            update_as_requested(tx, op, request)

        self.world.note(f"  {name} to revision {revision}")
        await self.world.do(write)
        self.world.last_rollback_at = self.world.clock.now()

    async def _check_state(self):
        world = self.world
        problems = await found(world.store, world.clock.now(), "commit-partial")
        listed = " ".join(problem.text for problem in problems)
        for name in sorted(world.differing()):
            world.require(world.state[0] != "synced", DIFFERENCE_IS_SHOWN, f"{name} differs, but it is synced")
        for name in sorted(world.left_old):
            world.require(f"shop_{name}" in listed, DIFFERENCE_IS_SHOWN, f"no problem names {name}")
        world.require(world.state[0] != "synced" or not listed, DIFFERENCE_IS_SHOWN, f"it is synced, but: {listed}")
        await world.pass_time(0)


async def unattended_day(seed):
    """Simulate one day. Raises an ExceptionGroup with a Violation if an invariant fails."""
    async with followed(seed, UnattendedShop) as world:
        await Team(world, seed).work()
