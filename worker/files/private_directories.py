"""Directories with mode 0700, whatever the umask is and even if they exist already."""

from pathlib import Path


def directory(path: Path) -> None:
    """Create the directory if necessary, and set its mode to 0700. Raises OSError."""
    path.mkdir(parents=True, exist_ok=True, mode=0o700)
    path.chmod(0o700)
