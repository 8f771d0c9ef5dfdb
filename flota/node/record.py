"""Reads, atomically replaces and removes STATE/node.json (NodeRecord in process.proto).

Fields that another release has written are preserved (format_versions.py). The fields after `join_addresses` are
stored in a second file, node.later, where every release looks for them. Each entry there repeats the node's addresses,
and applies only if they match those in node.json.

During a join the record is named node.joining, until the membership is certain.
"""

from pathlib import Path

from google.protobuf import json_format

from flota.base.files.durable_files import sync_directory, write_durably
from flota.base.files.format_versions import Unreadable, existing, json_text, read_json
from flota.node.paths import CannotStart
from flota.v1.process_pb2 import NodeRecord

_LAST_OF_FIRST_RELEASE = NodeRecord.JOIN_ADDRESSES_FIELD_NUMBER
_ADDRESSES = ("listenAddress", "advertiseAddress", "dataPathAddress")


def load(path: Path) -> NodeRecord | None:
    """The record; None when this machine is in no cluster. Raises CannotStart."""
    try:
        document = read_json(path)
        if document is None:
            return None
        versions = (read_json(_later(path)) or {}).get("versions", [])
        own = [one for one in versions if all(one.get(key) == document.get(key) for key in _ADDRESSES)]
        return json_format.ParseDict(document | own[0] if own else document, NodeRecord(), ignore_unknown_fields=True)
    except (Unreadable, json_format.ParseError) as error:
        raise CannotStart(str(error) if isinstance(error, Unreadable) else f"{path} is damaged: {error}") from None


def store(path: Path, record: NodeRecord) -> None:
    """Replace the record atomically, so that a power failure leaves either the old or the new one."""
    _write(path, record)
    _joining(path).unlink(missing_ok=True)


def store_joining(path: Path, record: NodeRecord) -> None:
    """Store the record of a join in progress."""
    _write(_joining(path), record)


def _write(path: Path, record: NodeRecord) -> None:
    known = {field.json_name for field in NodeRecord.DESCRIPTOR.fields}
    strange = {name: value for name, value in existing(path).items() if name not in known}
    fields = json_format.MessageToDict(record)
    names = {field.json_name for field in NodeRecord.DESCRIPTOR.fields if field.number > _LAST_OF_FIRST_RELEASE}
    later = {name: value for name, value in fields.items() if name in names or name in _ADDRESSES}
    versions = existing(_later(path)).get("versions", [])
    if versions[:1] != [later]:
        # Keep the previous version too, in case power fails between writing the two files.
        _replace(_later(path), json_text({"versions": [later, *versions[:1]]}))
    _replace(path, json_text({name: value for name, value in fields.items() if name not in names}, before=strange))


def _replace(path: Path, text: bytes) -> None:
    write_durably(path, text, temporary=_unfinished(path))


def adopt_joining(path: Path) -> NodeRecord | None:
    """Promote the record of a join in progress to node.json, and return it; None if there is none."""
    try:
        _joining(path).rename(path)
    except FileNotFoundError:
        return None
    sync_directory(path.parent)
    return load(path)


def _joining(path: Path) -> Path:
    return path.with_suffix(".joining")


def _later(path: Path) -> Path:
    return path.with_suffix(".later")


def _unfinished(path: Path) -> Path:
    return path.with_suffix(".new")


def remove(path: Path) -> None:
    """Remove all record files, which ends the membership."""
    for one in (path, _joining(path), _later(path), _unfinished(path)):
        one.unlink(missing_ok=True)
    sync_directory(path.parent)
