"""What users are told of a change of a volume's copies. Pure."""

from flota.manager.clock import seconds
from flota.v1.objects_pb2 import VolumeHome


def of_copies(home: VolumeHome, old: object) -> tuple[str, dict[str, str]]:
    """The action and its attributes; no action for a round that went well."""
    if not isinstance(old, VolumeHome):
        return "", {}
    named = {"name": home.name, "node": home.hostname}
    if home.promoted != old.promoted:
        age = seconds(home.meta.updated_at) - seconds(home.promoted.taken_at)
        return "promote", named | {"node.old": old.hostname, "age": f"{max(age, 0):.0f}s"}
    if gone := [former for former in old.former_homes if former not in home.former_homes]:
        return "set-aside", named | {"node": gone[0].hostname, "epoch": str(gone[0].epoch)}
    if home.copy_trouble != old.copy_trouble:
        return "behind" if home.copy_trouble else "current", named | {"reason": home.copy_trouble}
    return "", {}
