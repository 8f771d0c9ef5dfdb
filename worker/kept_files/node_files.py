"""The parts of this package that tasks use."""

from collections.abc import Awaitable, Callable
from typing import NamedTuple, Protocol

from flota.worker.images.config import ImageConfig
from flota.worker.kept_files.carry_over import CarryOver
from flota.worker.kept_files.implicit_volumes import ImplicitVolumes
from flota.worker.kept_files.saving import Saving


class Image(Protocol):
    @property
    def config(self) -> ImageConfig: ...

    @property
    def layers(self) -> tuple[str, ...]: ...


# Returns an image of this node. Raises ImageNotFound.
type FindImage = Callable[[str], Awaitable[Image]]


class KeptFiles(NamedTuple):
    """The Runtime owns them."""

    volumes: ImplicitVolumes
    carrying: CarryOver
    saving: Saving
