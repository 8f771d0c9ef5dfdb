"""The helper process that imports a directory. The worker never accesses the source, which may hang."""

from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path

from flota.base.processes.own_memory import reusing_large_blocks
from flota.worker.volumes.data import directory_import
from flota.worker.volumes.transfer import helper
from flota.worker.volumes.transfer.helper import Order


def main(next_order: Callable[[], Order]) -> None:
    """Serve the worker's requests, each with one answer. Progress reports may precede an answer."""
    order = next_order()
    if "interrupted" in order:
        directory_import.finish_interrupted(Path(order["interrupted"]))
        helper.say(done=True)
        return
    source = directory_import.resolve(order["source"], Path(order["volumes"]), order["name"])
    helper.say(source=str(source))
    order = next_order()
    if "new" in order:
        helper.say(**asdict(directory_import.copy_all(source, Path(order["new"]))))
        return
    repeat = directory_import.Repeat(source, Path(order["existing"]), Path(order["work"]))
    helper.say(**asdict(repeat.stage()))
    next_order()
    repeat.commit()
    helper.say(done=True)


if __name__ == "__main__":
    with reusing_large_blocks():
        helper.run(main)
