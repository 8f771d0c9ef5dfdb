"""The helper process that takes crash-consistent snapshots of volumes.

Each snapshot starts with copy passes while the writers run. The writers are then frozen for a last pass, which reads
only what has changed since. In a volume with many files, the kernel reports the changes after the first pass, and later
passes visit only those. Each snapshot begins with a pass over all files, so it does not depend on earlier events. A
last pass that exceeds the freeze budget continues after the thaw. Its result is not consistent, but it leaves less work
for the next attempt.

If the file INDEX is beside a snapshot, it gets the snapshot's index. A later helper then updates that snapshot.
"""

import gc
import pickle
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from flota.base.files.path_checks import exists
from flota.worker.volumes import space
from flota.worker.volumes.copies import open_files
from flota.worker.volumes.copies.freeze import Freeze
from flota.worker.volumes.transfer import helper
from flota.worker.volumes.transfer.helper import Order
from flota.worker.volumes.transfer.index import Index
from flota.worker.volumes.transfer.mirror import INDEX, Mirror

_MAX_PASSES = 4
# Changes are tracked with fanotify only in volumes with at least this many files. Scanning a smaller volume takes
# milliseconds, which does not justify watching the whole file system.
_MIN_TRACKED_FILES = 2000


def main(next_order: Callable[[], Order]) -> None:
    """Serve the worker's requests.

    The first request lists the sources and snapshots. Each snapshot then takes two requests: one with the freeze
    budget, and one with the containers to freeze.
    """
    volumes = [(Path(source), Path(snapshot)) for source, snapshot in next_order()["volumes"]]
    mirrors = [Mirror(source, snapshot, index=_saved_index(snapshot)) for source, snapshot in volumes]
    if empty := [mirror for mirror in mirrors if not mirror.files]:
        sizes, files = zip(*(mirror.needed() for mirror in empty), strict=True)
        space.require(volumes[0][1], "the local snapshot", sum(sizes), sum(files))
        _run_passes(empty)
    while True:
        budget = next_order()["budget"]
        for mirror in mirrors:
            if mirror.files >= _MIN_TRACKED_FILES:
                mirror.start_tracking()
        _catch_up(mirrors, budget)
        helper.say(ready=True)
        containers = next_order()["containers"]
        freeze = Freeze(containers, budget, lambda: helper.say(thawed=True))
        # Disable garbage collection during the freeze: a full collection takes time in proportion to the file count.
        gc.disable()
        try:
            is_frozen = freeze.begin()
            if is_frozen:
                _last_pass(mirrors, [group for group, _ in containers])
            is_whole = is_frozen and freeze.holds()
        finally:
            freeze.end()
            gc.enable()
        for mirror in mirrors:
            mirror.finish()
            mirror.stop_tracking()
        for mirror, (_, snapshot) in zip(mirrors, volumes, strict=True):
            _save_index(mirror, snapshot)
        clones = all(mirror.clones for mirror in mirrors)
        helper.say(frozen=is_frozen, whole=is_whole, seconds=freeze.seconds, clones=clones)


def _saved_index(snapshot: Path) -> Index | None:
    with suppress(FileNotFoundError):
        if (path := snapshot.with_name(INDEX)).stat().st_size:
            with path.open("rb") as file:
                index: Index = pickle.load(file)
            return index
    return None


def _save_index(mirror: Mirror, snapshot: Path) -> None:
    """Fill the file INDEX if it exists, or remove it if no later helper may rely on the snapshot."""
    path = snapshot.with_name(INDEX)
    if mirror.clones:
        # While a clone exists, each overwrite in the volume goes to a new block, which fragments a database's files.
        path.unlink(missing_ok=True)
    elif exists(path):
        try:
            # After a failed write, the snapshot would change once the kernel drops its pages.
            mirror.sync()
            with path.open("wb") as file:
                pickler = pickle.Pickler(file)
                # Otherwise it remembers each object that it has written.
                pickler.fast = True
                pickler.dump(mirror.index)
        except OSError:
            path.unlink()


def _catch_up(mirrors: list[Mirror], budget: float) -> None:
    """Run passes until one is so short that little can have changed during it."""
    for _ in range(_MAX_PASSES):
        began = time.monotonic()
        _run_passes(mirrors)
        if time.monotonic() - began < budget:
            return


def _run_passes(mirrors: list[Mirror]) -> None:
    for mirror in mirrors:
        mirror.run(settle=True)
        mirror.finish()


def _last_pass(mirrors: list[Mirror], groups: list[str]) -> None:
    """Run the pass during the freeze. A file that is still open or mapped may have changed without an event."""
    if tracked := [mirror for mirror in mirrors if mirror.is_tracking]:
        inodes = open_files.writable_inodes(groups, limit=sum(mirror.files for mirror in tracked))
        for mirror in tracked:
            if inodes is None:
                mirror.stop_tracking()
            else:
                mirror.revisit(inodes)
    for mirror in mirrors:
        mirror.run(settle=False)


if __name__ == "__main__":
    helper.run(main)
