"""What a volume remembers of its last import.

    NAME/import/record.json   the source, and the state in which the import left `_data`
               /index         what was imported (data/saved_index.py); deleted when a container mounts the volume
               /journal       the changes of a repeated import, until all of them are applied
               /clones        the files that the journal names (data/clones.py)

All functions take the volume's directory, block, and raise OSError.
"""

import shutil
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path

from flota.base.files.durable_files import sync_directory, write_durably
from flota.base.files.format_versions import Unreadable, json_text, read_json, to_dataclass
from flota.base.files.path_checks import exists

FOLDER = "import"
_RECORD, INDEX, JOURNAL = f"{FOLDER}/record.json", f"{FOLDER}/index", f"{FOLDER}/journal"
CLONES = f"{FOLDER}/clones"


@dataclass(frozen=True)
class Record:
    """A finished import. Times are in nanoseconds."""

    # Empty for an archive.
    source: str
    # No file of the import has a later ctime.
    finished_at: int
    # flota's own marks change the ctime of the top directory, so its mtime is compared instead.
    root_modified: int


def read(directory: Path) -> Record | None:
    """Return the record of the volume's last import; None if there is no readable one."""
    with suppress(Unreadable):
        if (document := read_json(directory / _RECORD)) is not None:
            return to_dataclass(Record, document, directory / _RECORD)
    return None


def write(directory: Path, source: str) -> None:
    """Record that an import has written the present content of `_data`."""
    (directory / FOLDER).mkdir(exist_ok=True)
    index = directory / INDEX
    # The time comes from the file system, whose clock is coarser than the system's.
    index.touch()
    record = Record(source, index.stat().st_ctime_ns, (directory / "_data").stat().st_mtime_ns)
    write_durably(directory / _RECORD, json_text(asdict(record)))


def note_mounted(directory: Path) -> None:
    """Record that a container mounts the volume. No import may then change it in place."""
    with suppress(FileNotFoundError):
        (directory / INDEX).unlink()
        sync_directory(directory / FOLDER)


def was_mounted(directory: Path) -> bool:
    """Whether a container has mounted the imported volume."""
    return not exists(directory / INDEX)


def is_unfinished(directory: Path) -> bool:
    """Whether `_data` has only a part of the changes of a repeated import."""
    return exists(directory / JOURNAL)


def move(source: Path, target: Path) -> None:
    """Give `target` the record of `source`, if that has one, together with its data. Idempotent."""
    if exists(source / FOLDER):
        forget(target)
        (source / FOLDER).rename(target / FOLDER)


def forget(directory: Path) -> None:
    """Delete the record. Call it before other data replaces `_data`."""
    with suppress(FileNotFoundError):
        shutil.rmtree(directory / FOLDER)
