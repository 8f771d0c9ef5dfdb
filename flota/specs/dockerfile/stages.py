"""Which stages a build needs, and what the names in FROM, `COPY --from` and `RUN --mount=from=` refer to."""

from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress

from flota.specs.dockerfile import words
from flota.specs.dockerfile.mounts import origin_of
from flota.specs.dockerfile.parser import Dockerfile, Instruction, Stage
from flota.specs.images.image_references import ImageReference

SCRATCH = "scratch"
# The prefix of a build context that is an image.
IMAGE_CONTEXT = "docker-image://"


class NoSuchTarget(Exception):
    """The build's target stage does not exist. The message is shown to users."""


def platform_arguments(os: str, architecture: str, variant: str) -> dict[str, str]:
    """Return the automatic platform arguments (BUILDARCH, TARGETARCH, …) of a native build on this platform."""
    # arm64 has only one variant, which Docker omits.
    variant = "" if architecture == "arm64" else variant
    platform = f"{os}/{architecture}/{variant}".rstrip("/")
    values = {"PLATFORM": platform, "OS": os, "OSVERSION": "", "ARCH": architecture, "VARIANT": variant}
    return {f"{whose}{name}": value for whose in ("BUILD", "TARGET") for name, value in values.items()}


def context_name(name: str) -> str:
    """Normalize a build context's name for comparison: `docker.io/library/a:latest` becomes `a`."""
    with suppress(ValueError):
        return ImageReference.parse(name).tagged().familiar.removesuffix(":latest")
    return name.lower()


class Stages:
    """The stages of a Dockerfile for one build. Methods raise DockerfileError."""

    def __init__(
        self,
        file: Dockerfile,
        arguments: Mapping[str, str],
        automatic: Mapping[str, str],
        target: str = "",
        contexts: Collection[str] = (),
    ) -> None:
        """`contexts` are the names of build contexts, which replace stages and images. Raises NoSuchTarget."""
        self.file = file
        self._contexts = {context_name(name) for name in contexts}
        self._named: dict[str, list[Stage]] = {}
        for stage in file.stages:
            if stage.name:
                self._named.setdefault(stage.name, []).append(stage)
        self.target = self._target(target)
        automatic = {**automatic, "TARGETSTAGE": self.target.name or "default"}
        # The global arguments. FROM can use them, and an ARG without a value imports one into a stage.
        self.globals = {name: arguments.get(name, value) for name, value in automatic.items()}
        for one in file.arguments:
            with one.blamed():
                for word in words.split(one.text, file.escape):
                    name, equals, default = word.partition("=")
                    if name in arguments:
                        self.globals[name] = arguments[name]
                    elif equals:
                        self.globals[name] = self.expand(default)

    def _target(self, name: str) -> Stage:
        stages = self.file.stages
        if not name:
            return stages[-1]
        found = self._named.get(name.lower()) or [stage for stage in stages if str(stage.index) == name]
        if not found:
            known = ", ".join(self._named) or "no stage with a name"
            raise NoSuchTarget(f"target stage {name!r} could not be found: the Dockerfile has {known}")
        return found[-1]

    def expand(self, text: str) -> str:
        """Expand the global arguments in `text`. Raises ValueError."""
        return words.expand(text, self.globals, self.file.escape)

    def is_replaced(self, stage: Stage) -> bool:
        """Whether a build context takes the stage's place."""
        return bool(stage.name) and stage.name in self._contexts

    def base(self, stage: Stage) -> Stage | str:
        """Return the stage's base: an earlier stage, or the name of an image or a build context."""
        if self.is_replaced(stage):
            return stage.name
        with stage.start.blamed():
            name = self.expand(stage.start.arguments[0])
            if not name:
                raise ValueError(f"the name {stage.start.arguments[0]} is empty")
        return next((one for one in reversed(self._named.get(name.lower(), ())) if one.index < stage.index), name)

    def origin(self, name: str, user: Stage) -> Stage | str:
        """Resolve a `from` name in the stage `user` to a stage, or to an image or context name. Raises ValueError."""
        if name.isascii() and name.isdigit():
            if int(name) >= len(self.file.stages):
                raise ValueError(f"there is no stage {name}")
            found = self.file.stages[int(name)]
        elif name.lower() in self._named:
            found = self._named[name.lower()][-1]
        else:
            return name
        if found.index >= user.index and not self.is_replaced(found):
            raise ValueError(f"the stage {name!r} must be defined before the one that uses it")
        return found

    def origins(self, one: Instruction, user: Stage) -> Iterator[Stage | str]:
        """Return the stages, images and contexts that an instruction reads from, other than the main context."""
        with one.blamed():
            if "$" in one.flag("from"):
                name = one.flag("from")
                raise ValueError(f"--from={name} cannot have a variable: name a stage, FROM {name} AS NAME")
            names = [one.flag("from"), *map(origin_of, one.flags.get("mount", ()))]
            found = [self.origin(name, user) for name in names if name]
        return iter(found)

    def inputs(self, stage: Stage) -> Iterator[Stage | str]:
        """Yield the stage's base, then every stage, image and context that its instructions read from."""
        yield self.base(stage)
        for one in () if self.is_replaced(stage) else stage.instructions:
            yield from self.origins(one, stage)

    def needed(self, last: Stage) -> list[Stage]:
        """Return `last` and the stages that it depends on, in dependency order."""
        found, waiting = {last.index: last}, [last]
        while waiting:
            for one in self.inputs(waiting.pop()):
                if isinstance(one, Stage) and one.index not in found:
                    found[one.index] = one
                    waiting.append(one)
        return sorted(found.values(), key=lambda stage: (not self.is_replaced(stage), stage.index))

    def images(self) -> list[str]:
        """Return the images that the target needs, except images named by the ONBUILD instructions of its bases."""
        names = (one for stage in self.needed(self.target) for one in self.inputs(stage) if isinstance(one, str))
        return [name for name in dict.fromkeys(names) if name != SCRATCH and context_name(name) not in self._contexts]
