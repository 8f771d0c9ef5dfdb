"""A repeated import. The code of its helper program runs in this process."""

from flota.worker.volumes import import_records
from flota.worker.volumes.data import directory_import
from tests.unit.io_faults.volumes import EARLIER, ERRORS, LATER, write_tree
from tests.unit.worker.volumes.transfer.trees import account


async def repeated_import(place, disk):
    source, volume = place / "source", place / "volume"
    for root, version in ((source, LATER), (volume / "_data", EARLIER)):
        root.mkdir(parents=True)
        write_tree(root, version)
    import_records.write(volume, str(source))
    earlier, later = account(volume / "_data"), account(source)
    with disk.failing(*ERRORS):
        repeat = directory_import.Repeat(source, volume, place)
        repeat.stage()
        repeat.commit()
    if import_records.is_unfinished(volume):
        directory_import.finish_interrupted(volume)
    disk.drop_caches()
    assert account(volume / "_data") in ([earlier, later] if disk.error else [later])
