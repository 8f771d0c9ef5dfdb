"""A world with a followed stack: the real loops and Compose loader, with a repository and a registry in memory."""

import asyncio
import hashlib
from contextlib import asynccontextmanager

from flota.checkout.reading import check_variables
from flota.client.errors import ClientError
from flota.integrations.git import GitError
from flota.manager.access.owners import caller_of
from flota.manager.controllers.git_sync.loop import FollowedStacks
from flota.manager.controllers.image_updates import FollowedImages
from flota.manager.controllers.stacks import history, lock
from flota.manager.controllers.stacks.admission import Submission
from flota.manager.controllers.stacks.loop import StackController
from flota.manager.operations.swarm import git_sync
from flota.specs.stacks.git_sync import Preparation, state_of
from flota.stacks.compose.loading import Source, load
from flota.stacks.errors import ComposeError
from flota.stacks.records import unpack
from flota.stacks.translation.stack import translate
from flota.v1.following_pb2 import FollowSpec, ReadCommitResponse
from flota.v1.local_pb2 import ResolveImageResponse
from flota.v1.stack_pb2 import RunOptions
from flota.v1.users_pb2 import Owner
from tests.simulation.orchestration.scheduled import Jobs
from tests.simulation.orchestration.world import Faults


def digest(version):
    return "sha256:" + hashlib.sha256(version.encode()).hexdigest()


class Servers:
    """A fake git server and registry."""

    def __init__(self):
        self.commits, self.branch, self.reads, self.polls = {}, None, 0, 0
        # Every tag resolves to `image`. If `image` is an exception, it is raised instead.
        self.image, self.asked = ResolveImageResponse(digest=digest("1")), 0
        # Each commit has one build. `built` lists the ids of the built images, and `lost` those that no node has any
        # more.
        self.built, self.lost = [], set()
        # How long a build takes, and the commits that are being built.
        self.build_seconds, self.building = 1, []

    def push(self, text):
        self.branch = f"c{len(self.commits) + 1}"
        self.commits[self.branch] = text
        return self.branch

    def push_image(self, version):
        self.image = ResolveImageResponse(digest=digest(version))

    async def clear(self):
        pass

    async def head(self, spec, credentials, queue):
        self.polls += 1
        await asyncio.sleep(0.2)
        if self.branch is None:
            raise GitError("it has no branch main")
        return self.branch, ""

    async def read(self, stack_id, request, head, queue, show):
        commit, self.reads = request.commit or self.branch, self.reads + 1
        self.last_request = request
        show(Preparation(commit=commit, stage=Preparation.STAGE_BUILDING, node="w1"))
        self.building.append(commit)
        try:
            await asyncio.sleep(self.build_seconds)
        finally:
            self.building.remove(commit)
        try:
            project = load([Source("compose.yml", self.commits[commit])], "/none", request.spec.variables, name="shop")
            unset = {name: f"{place.file}:{place.line}" for name, place in project.unset.items()}
            check_variables(request, unset)
            if "inputs" not in request.built:
                self.built.append(digest(f"build {len(self.built)}"))
            built = {"inputs": request.built.get("inputs") or f"app@{self.built[-1]}"}
            stack = translate(project, request.name).to_message()
            return ReadCommitResponse(commit=commit, stack=stack, built=built, unset_variables=unset)
        except (ComposeError, ClientError) as error:
            return ReadCommitResponse(commit=commit, error=str(error))

    @staticmethod
    def stack_of(text):
        return translate(load([Source("compose.yml", text)], "/none", {}, name="shop"), "shop").to_message()

    async def resolve(self, reference, registry_auth):
        self.asked += 1
        await asyncio.sleep(0.1)
        if isinstance(self.image, Exception):
            raise self.image
        return self.image


class Followed(Jobs):
    """A world in which a task fails if it has the variable V=bad or the image version `bad`."""

    def __post_init__(self):
        super().__post_init__()
        self.servers = self.operations.registry = Servers()

    def lifetime(self, task_id):
        container = self.store.tasks.get(task_id).spec.container
        return 1 if "V=bad" in container.env or container.image.endswith(digest("bad")) else None

    def end_of(self, task_id):
        return super(Jobs, self).end_of(task_id)

    def start_leader(self):
        super().start_leader()
        followers = lock.Followers(self.store, self.clock)
        self.followed = FollowedStacks(self.operations, self.servers, followers, self.servers.lost.__contains__)
        self._loops += [
            self._group.create_task(loop.run())
            for loop in (
                StackController(self.operations),
                self.followed,
                FollowedImages(self.operations),
            )
        ]

    async def change_leader(self):
        self.stop_leader()
        await asyncio.sleep(0.5)
        self.start_leader()

    async def follow(self, text, **fields):
        self.servers.push(text)
        await self.do(git_sync.follow, "shop", FollowSpec(url="git://git.test/shop", branch="main", **fields))
        await asyncio.sleep(200)

    async def submit(self, call, given, **options):
        """`stack deploy` or `stack rollback` by a user, without waiting for the run."""
        with self.operations.begin(caller_of(Owner())) as op:
            followers = lock.Followers(self.store, self.clock)
            submission = Submission(self.store, op, followers, call, "shop", op.new_id(), RunOptions(**options))
            await submission.deploy(given, "by hand")

    async def push(self, text):
        commit = self.servers.push(text)
        await asyncio.sleep(200)
        return commit

    @property
    def status(self):
        return self.store.followed_stacks.by_name("shop").status

    @property
    def state(self):
        return state_of(self.status)[0], self.status.commit

    def container(self, name="web"):
        return self.service(f"shop_{name}").spec.task.container

    def task_ids(self, name):
        return {task.id for task in self.running() if task.service_annotations.name == f"shop_{name}"}

    def deploys(self):
        """The sources of the stack's revisions, by number."""
        return {one.number: unpack(one.content).source for one in history.revisions(self.store, "shop")}


def run_threads_inline():
    """Run executor calls inline, because virtual time would advance while a thread works."""
    loop = asyncio.get_running_loop()

    def at_once(executor, function, *arguments):
        future = loop.create_future()
        try:
            future.set_result(function(*arguments))
        except Exception as error:  # noqa: BLE001 - the future raises it
            future.set_exception(error)
        return future

    loop.run_in_executor = at_once


@asynccontextmanager
async def followed(seed=1, kind=Followed, nodes=2):
    run_threads_inline()
    async with kind(seed, Faults(step=(0.01, 0.05))).alive(nodes) as world:
        await asyncio.sleep(60)
        yield world
