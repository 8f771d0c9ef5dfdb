"""The content of a volume's volume.json."""

from dataclasses import dataclass, field


@dataclass(frozen=True)
class Volume:
    """A volume's metadata. `options` are the driver's: type, device and o, as in mount(8)."""

    name: str
    # The creation time, which is also the volume's identity. Copies and moves keep it, and backups store it as origin.
    created: str
    labels: dict[str, str] = field(default_factory=dict)
    options: dict[str, str] = field(default_factory=dict)
    # For a copy (copy_store.py): the ID of the volume's home record in the managers' store.
    copy_of: str = ""
    # The sync state that the volume last sent or received. Serial 0 means that it has no consistent state.
    epoch: int = 0
    serial: int = 0


@dataclass(frozen=True)
class BrokenVolume(Volume):
    """A volume whose volume.json cannot be read. It must not be used, because the location of its data is unknown."""

    error: str = ""
