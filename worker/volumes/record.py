"""The content of a volume's volume.json."""

from dataclasses import dataclass, field


@dataclass(frozen=True)
class Volume:
    """A volume's metadata. `options` are the driver's: type, device and o, as in mount(8)."""

    name: str
    # Also the volume's identity: copies and moves keep it, and backups have it as their origin.
    created: str
    labels: dict[str, str] = field(default_factory=dict)
    options: dict[str, str] = field(default_factory=dict)
    # Of a copy (copy_store.py): the id of the home whose data it has.
    copy_of: str = ""
    # The state that it last sent or received. Serial 0 means that it has no complete one.
    epoch: int = 0
    serial: int = 0


@dataclass(frozen=True)
class BrokenVolume(Volume):
    """A volume whose volume.json cannot be read: it may not be used, as the place of its data is unknown."""

    trouble: str = ""
