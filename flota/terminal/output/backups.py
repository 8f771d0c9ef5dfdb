"""A backup as a row of a table, and as a phrase."""

from flota.terminal.output.sizes import listed_size
lazy from flota.v1.backups_pb2 import BackupSnapshot

_SHORT_ID = 8


def backup_row(snapshot: BackupSnapshot) -> dict[str, str]:
    """Return the fields of a backup, as --format names them."""
    return {
        "ID": snapshot.id[:_SHORT_ID],
        "Created": f"{snapshot.time.ToDatetime():%Y-%m-%dT%H:%M:%SZ}",
        "Size": listed_size(snapshot.size_bytes),
        "Node": snapshot.node,
        "Kind": "scheduled" if snapshot.scheduled else "manual",
        "Origin": snapshot.origin.partition(".")[0],
        "Swarm": snapshot.cluster_id,
        "Set": snapshot.set_id,
        "Test": {snapshot.TEST_STATE_PASSED: "passed", snapshot.TEST_STATE_FAILED: "failed"}.get(
            snapshot.test_state, ""
        ),
    }


def described(snapshot: BackupSnapshot) -> str:
    """Describe a backup by its ID, time and size."""
    return "{ID} ({Created}, {Size})".format_map(backup_row(snapshot))
