"""Executes the stages of a Dockerfile that its target needs, one after the other."""

import re
import secrets
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

from flota.base.background import in_thread
from flota.overlay import OverlayError
from flota.rpc.errors import FlotaError
from flota.specs.dockerfile import words
from flota.specs.dockerfile.context_paths import EVERYTHING, paths_read
from flota.specs.dockerfile.mounts import origin_of
from flota.specs.dockerfile.parser import DockerfileError, Instruction, Stage, parse_trigger
from flota.specs.dockerfile.stages import IMAGE_CONTEXT, SCRATCH, Stages, context_name
from flota.specs.images.image_ownership import why_refused
from flota.specs.images.image_references import ImageReference
from flota.v1.specs_pb2 import ContainerSpec
from flota.worker.building import contexts, file_steps, remote, run_step, sources
from flota.worker.building.configuration import Draft, timestamp
from flota.worker.building.copying import Copier
from flota.worker.building.steps import Build, Origin
from flota.worker.images.errors import FULL
from flota.worker.images.platforms import MachinePlatform
from flota.worker.images.store import ImageStore
from flota.worker.runtime.container import ContainerError
from flota.worker.runtime.workspace import Tree

# Maximum number of characters of an instruction that an error quotes.
_QUOTED = 100


class Executor:
    """One build. `sent` has the contexts that come from the client; `settings` are for its containers."""

    def __init__(
        self, build: Build, stages: Stages, images: ImageStore, sent: contexts.Contexts, settings: ContainerSpec
    ) -> None:
        self._build = build
        self._client = build.client
        self._stages = stages
        self._images = images
        self._settings = settings
        self._platform = MachinePlatform.here()
        self._sent = sent
        self._sent_names = {context_name(name): name for name in sent.directories}
        self._directories = {context_name(name): path for name, path in sent.directories.items()}
        self._image_ids = {context_name(name): value for name, value in build.client.options.image_ids.items()}
        self._addresses = {context_name(name): value for name, value in build.client.options.contexts.items()}
        self._done: dict[int, Draft] = {}
        self._bases: dict[str, Draft] = {}

    def check(self) -> None:
        """Validate the required stages before anything runs. Raises DockerfileError."""
        stages = self._stages
        epoch = self._client.options.arguments.get("SOURCE_DATE_EPOCH", stages.globals.get("SOURCE_DATE_EPOCH", ""))
        if epoch and not re.fullmatch(r"[0-9]{1,11}", epoch):
            lines = (one.line for one in stages.file.arguments if "SOURCE_DATE_EPOCH" in one.text)
            raise DockerfileError(next(lines, 1), f"invalid SOURCE_DATE_EPOCH {epoch!r}: only seconds are supported")
        self._build.epoch = int(epoch) if epoch else None
        for stage in stages.needed(stages.target):
            if stages.is_replaced(stage):
                continue
            with stage.start.blamed():
                self._check_platform(stage.start)
            for one in stage.instructions:
                if one.keyword == "RUN":
                    with one.blamed():
                        run_step.check(one)

    def _check_platform(self, start: Instruction) -> None:
        if "platform" in start.flags:
            asked = self._stages.expand(start.flag("platform"))
            try:
                wanted = MachinePlatform.parse(asked if "/" in asked or asked == "linux" else f"linux/{asked}")
            except FlotaError as error:
                raise ValueError(str(error)) from None
            if str(wanted) != str(self._platform):
                raise ValueError(f"--platform={asked} is not supported: this node builds for {self._platform}")

    async def request_known_files(self) -> None:
        """Request the context files in one batch, so that the build sees a consistent snapshot.

        Instructions that contain variables request their files later. Raises FlotaError, OSError.
        """
        stages, paths = self._stages, []
        expand = partial(words.expand, variables={}, escape=stages.file.escape)
        for stage in stages.needed(stages.target):
            for one in () if stages.is_replaced(stage) else stage.instructions:
                # The step itself reports an invalid instruction, with its line.
                with suppress(ValueError):
                    paths += self._sent_paths(stage, one, expand) if "$" not in one.source else []
        await self._request(paths)

    def _sent_paths(self, stage: Stage, one: Instruction, expand: Callable[[str], str]) -> list[tuple[str, str]]:
        """Return the context and the path of each source that comes from the client. Raises ValueError."""
        found = []
        for origin, path in paths_read(one, expand):
            named = self._stages.origin(origin, stage)
            if isinstance(named, str) and context_name(named) in self._sent_names:
                found.append((self._sent_names[context_name(named)], path))
        return found

    async def _request(self, paths: list[tuple[str, str]]) -> None:
        for context in dict(paths):
            await self._sent.request(context, [path for name, path in paths if name == context])

    async def result(self, last: Stage) -> Draft:
        """Build a stage and its dependencies. Raises DockerfileError, FlotaError, OSError (the disk is full)."""
        if last.index not in self._done:
            for stage in self._stages.needed(last):
                if stage.index not in self._done:
                    self._done[stage.index] = await self._stage(stage)
        return self._done[last.index]

    def prefix(self, stage: Stage) -> str:
        """Return the prefix of the stage's output lines."""
        count = self._stages.target.index + 1
        return f"[{stage.index + 1}/{count}] " if count > 1 else ""

    async def _stage(self, stage: Stage) -> Draft:
        stages = self._stages
        own = [] if stages.is_replaced(stage) else stage.instructions
        await self._announce(stage, 1, len(own) + 1, stage.start)
        base = stages.base(stage)
        with _failing(stage.start):
            self._begin(stage)
            self._build.begin(stage.start.source)
            parent = self._done[base.index] if isinstance(base, Stage) else await self._base(base)
        if stages.is_replaced(stage):
            return parent
        draft, triggers = parent.child(stages.file.escape)
        if self._build.epoch is not None:
            draft.created = timestamp(self._build.epoch)
        instructions = [*(parse_trigger(text, stage.start.line) for text in triggers), *own]
        for one in instructions[: len(triggers)]:
            for needed in stages.origins(one, stage):
                if isinstance(needed, Stage):
                    await self.result(needed)
        self._begin(stage)
        for number, one in enumerate(instructions, 2):
            await self._announce(stage, number, len(instructions) + 1, one)
            before = draft.snapshot.id
            self._build.begin(one.source)
            with _failing(one):
                await self._execute(stage, draft, one)
            if draft.snapshot.id != before:
                await self._client.say(f"--> {draft.snapshot.id.removeprefix('sha256:')[:12]}")
        return draft

    def _begin(self, stage: Stage) -> None:
        options = self._client.options
        self._build.use_cache = not options.no_cache and stage.name not in map(str.lower, options.no_cache_stages)

    async def _announce(self, stage: Stage, number: int, count: int, one: Instruction) -> None:
        await self._client.say(f"{self.prefix(stage)}STEP {number}/{count}: {remote.shown(one.source)}")

    async def _execute(self, stage: Stage, draft: Draft, one: Instruction) -> None:
        await self._request(self._sent_paths(stage, one, draft.expand))
        origins = {contexts.MAIN: Origin(Tree(directory=self._directories[contexts.MAIN]))}
        for name in (one.flag("from"), *map(origin_of, one.flags.get("mount", ()))):
            if name not in origins:
                origins[name] = await self._origin(self._stages.origin(name, stage))
        match one.keyword:
            case "RUN":
                await run_step.run(self._build, draft, one, origins, self._settings)
            case "COPY" | "ADD":
                await file_steps.copy(self._build, draft, one, origins)
            case "WORKDIR":
                await file_steps.workdir(self._build, draft, one)
            case "ARG":
                draft.declare(one, self._client.options.arguments, self._stages.globals)
            case _:
                draft.apply(one)

    async def _origin(self, named: Stage | str) -> Origin:
        if isinstance(named, Stage):
            return Origin.of(self._done[named.index].snapshot)
        if (directory := await self._directory(named)) is not None:
            return Origin(Tree(directory=directory))
        return Origin.of((await self._base(named)).snapshot)

    async def _directory(self, name: str) -> Path | None:
        """Return the directory of a named build context, fetching it if it is remote; None if the name is an image."""
        name = context_name(name)
        address = self._addresses.get(name, "")
        if name not in self._directories and remote.is_remote(address):
            place = self._build.place / f"context-{secrets.token_hex(6)}"
            self._directories[name] = await contexts.fetch(address, place, self._client)
        return self._directories.get(name)

    async def _base(self, name: str) -> Draft:
        """Resolve an image or a build context to a draft. Each name is resolved only once per build."""
        image = self._addresses.get(context_name(name), name).removeprefix(IMAGE_CONTEXT)
        if SCRATCH in (name, image):
            return Draft.empty(self._platform)
        if name not in self._bases:
            if (directory := await self._directory(name)) is not None:
                if context_name(name) in self._sent_names:
                    await self._sent.request(self._sent_names[context_name(name)], [EVERYTHING])
                self._bases[name] = await self._of_directory(directory)
            else:
                self._bases[name] = await self._of_image(image)
        return self._bases[name]

    async def _of_directory(self, directory: Path) -> Draft:
        build, draft = self._build, Draft.empty(self._platform)
        files = [await in_thread(sources.source, directory, "/")]
        key = build.key(draft, "FROM", await in_thread(sources.digest_of, files))
        async with build.group.turn(key):
            if not await build.cached(draft, key):
                async with build.workspace() as space:
                    root = await in_thread(space.directory)
                    await in_thread(Copier(root, None).copy, files, "/")
                    await build.commit(draft, [key], root)
        draft.record("COPY / /", layer=True)
        return draft

    async def _of_image(self, name: str) -> Draft:
        try:
            reference = ImageReference.parse(name).tagged()
        except ValueError as error:
            raise ValueError(f"invalid image {name!r}: {error}") from None

        async def credentials() -> str:
            return await self._client.credentials(reference.host)

        if (image_id := self._image_ids.get(context_name(name))) is not None:
            image = await self._images.provide(f"{reference.name}@{image_id}")
        elif self._client.options.pull and not reference.digest:
            image = await self._images.pull(name, await credentials())
        else:
            image = await self._images.provide(name, credentials)
        options = self._client.options
        stacks = [*options.image_stacks, *filter(None, options.shared_images.get(image.id, "").split(","))]
        if reason := why_refused(name, image.id, image.config.labels, image.references, stacks):
            raise ValueError(reason)
        return Draft.of(*await self._build.layers.of_image(image.id))


@contextmanager
def _failing(one: Instruction) -> Iterator[None]:
    """Name the instruction and its line in errors."""
    source = remote.shown(one.source)
    quoted = source if len(source) <= _QUOTED else f"{source[:_QUOTED]}…"
    try:
        yield
    except (ValueError, ContainerError, OverlayError) as error:
        run = None
        if isinstance(error, run_step.ExitStatus) and quoted.startswith("RUN "):
            run = quoted.removeprefix("RUN "), error.status
        raise DockerfileError(one.line, f"{quoted}: {error}", run) from None
    except OSError as error:
        if error.errno in FULL:
            raise
        raise DockerfileError(one.line, f"{quoted}: {error.strerror or 'no answer in time'}") from None
    except FlotaError as error:
        located = type(error)(str(DockerfileError(one.line, f"{quoted}: {error}")))
        located.reason = error.reason
        raise located from None
