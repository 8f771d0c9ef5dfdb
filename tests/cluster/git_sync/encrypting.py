"""Files that the real sops encrypts for a key of the tests."""

import subprocess
from pathlib import Path

import pyrage

from tests.needs import TOOLS

KEY = pyrage.x25519.Identity.generate()


def encrypted(folder: Path, name: str, content: str, *flags: str) -> str:
    (folder / name).write_text(content)
    command = [TOOLS["sops"], "encrypt", "--age", str(KEY.to_public()), *flags, name]
    environment = {"SOPS_DISABLE_VERSION_CHECK": "1", "HOME": str(folder)}
    return subprocess.run(command, cwd=folder, env=environment, check=True, capture_output=True, text=True).stdout
