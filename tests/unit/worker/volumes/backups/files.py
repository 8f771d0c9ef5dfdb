"""Writes and reads the files of a volume that a test backs up."""

from pathlib import Path

CHEAP_KEYS = Path(__file__).parents[4] / "cluster/backups/bin"


def write(root, **files):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    return root


def contents(root):
    return {str(one.relative_to(root)): one.read_text() for one in root.rglob("*") if one.is_file()}
