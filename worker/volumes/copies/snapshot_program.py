"""The helper process that takes crash-consistent states of volumes into their snapshots.

For each state: passes while the writers run; then a freeze, and a last pass that reads only what has changed since.
A pass that outlasts the budget goes on after the thaw: it gives no state, but leaves less for the next one.
"""

import time
from collections.abc import Callable
from pathlib import Path

from flota.worker.volumes import space
from flota.worker.volumes.copies.freeze import Freeze
from flota.worker.volumes.transfer import helper
from flota.worker.volumes.transfer.helper import Order
from flota.worker.volumes.transfer.mirror import Mirror

_MAX_PASSES = 3


def main(next_order: Callable[[], Order]) -> None:
    """The first order names sources and snapshots. Then two orders make a state: its budget, and whom to freeze."""
    volumes = [(Path(source), Path(snapshot)) for source, snapshot in next_order()["volumes"]]
    mirrors = [Mirror(source, snapshot) for source, snapshot in volumes]
    sizes, files = zip(*(mirror.needed() for mirror in mirrors), strict=True)
    space.require(volumes[0][1], "the local snapshot", sum(sizes), sum(files))
    while True:
        budget = next_order()["budget"]
        _catch_up(mirrors, budget)
        helper.say(ready=True)
        freeze = Freeze(next_order()["containers"], budget, lambda: helper.say(thawed=True))
        try:
            is_frozen = freeze.begin()
            for mirror in mirrors if is_frozen else ():
                mirror.run(settle=False)
            is_whole = is_frozen and freeze.holds()
        finally:
            freeze.end()
        for mirror in mirrors:
            mirror.finish()
        clones = all(mirror.clones for mirror in mirrors)
        helper.say(frozen=is_frozen, whole=is_whole, seconds=freeze.seconds, clones=clones)


def _catch_up(mirrors: list[Mirror], budget: float) -> None:
    """Until a pass is so short that little can have changed meanwhile."""
    for _ in range(_MAX_PASSES):
        began = time.monotonic()
        for mirror in mirrors:
            mirror.run(settle=True)
            mirror.finish()
        if time.monotonic() - began < budget:
            return


if __name__ == "__main__":
    helper.run(main)
