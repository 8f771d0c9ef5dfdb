"""Cached lookups in a container's root before it starts: its user, and whether its program can be executed.

Layers are immutable and their names are never reused, so the results for one replica hold for the next. Errors are not
cached. A restarted container may have changed its files, so it bypasses the cache.
"""

from collections.abc import Callable, Hashable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from flota.worker.runtime.configuration import bundle
from flota.worker.runtime.container import BadContainer, BadProgram, Container
from flota.worker.runtime.execution import entrypoint
from flota.worker.runtime.filesystem import mount_points, rootfs_paths
from flota.worker.runtime.security import users
from flota.worker.runtime.security.users import Account

# The maximum number of cached results of each kind.
_KEPT = 256


class ImageLookups:
    """The lookup cache, shared by all containers of a node. Methods block, and may be called in any thread."""

    def __init__(self) -> None:
        self._accounts: dict[Hashable, Account] = {}
        self._programs: dict[Hashable, BadProgram | None] = {}

    def account(self, container: Container, rootfs: Path) -> Account:
        """The account that the container runs as. Raises BadContainer."""
        spec = container.task.spec.container
        question = (spec.user or container.image.user, tuple(spec.groups))
        return _once(self._accounts, container, question, partial(_account, rootfs, *question))

    def program_fault(
        self, container: Container, rootfs: Path, targets: frozenset[str], account: Account | None = None
    ) -> BadProgram | None:
        """Return why the program is unlikely to start, given mounts at `targets`. Raises BadContainer."""
        lookup = (bundle.arguments(container)[0], bundle.directory(container), bundle.search_path(container))
        has_init, covered = container.task.spec.container.init, partial(mount_points.is_mounted, rootfs, targets)
        check = partial(entrypoint.check, rootfs, *lookup, covered, account=account, has_init=has_init)
        return _once(self._programs, container, (lookup, targets, account, has_init), partial(_fault_of, check))


def _once[T](known: dict[Hashable, T], container: Container, question: Hashable, poll: Callable[[], T]) -> T:
    if container.again:
        return poll()
    key = (container.layers, question)
    with suppress(KeyError):
        return known[key]
    if len(known) >= _KEPT:
        known.clear()
    answer = known[key] = poll()
    return answer


def _account(rootfs: Path, user: str, groups: Sequence[str]) -> Account:
    passwd, group = rootfs_paths.read_text(rootfs, "/etc/passwd"), rootfs_paths.read_text(rootfs, "/etc/group")
    try:
        return users.resolve(user, groups, passwd, group)
    except users.UnknownAccount as error:
        raise BadContainer(str(error)) from None


def _fault_of(check: Callable[[], None]) -> BadProgram | None:
    try:
        with suppress(OSError):
            check()
    except BadProgram as fault:
        return fault.with_traceback(None)
    return None
