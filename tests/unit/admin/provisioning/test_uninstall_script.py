"""The part of uninstall.sh that deletes the state directory."""

import subprocess
from importlib.resources import files


def test_only_the_volumes_stay(tmp_path):
    for path in ("images/a", "volumes/data/_data/.backup-1", "volumes/.backup-1/_data", "volumes/.shadows/1/data"):
        (tmp_path / path).mkdir(parents=True)
    script = (files("flota.admin.provisioning") / "uninstall.sh").read_text()
    deletion = script[script.index('[ -d "$state" ]') :]
    done = subprocess.run(["sh", "-uc", f"state=$0\n{deletion}", tmp_path], check=True, capture_output=True, text=True)
    left = sorted(str(path.relative_to(tmp_path)) for path in tmp_path.rglob("*"))
    assert left == ["volumes", "volumes/data", "volumes/data/_data", "volumes/data/_data/.backup-1"]
    assert done.stdout == "data\n"
