"""The package's removal lowers the kernel limits that flota has raised."""

import re
import subprocess
from importlib.resources import files

from flota.worker.host.kernel_settings import raise_sysctls


def run_part(root, script, first, last):
    """Run the lines of a maintainer script between two patterns, with all its paths below `root`."""
    text = (files("flota.admin.packaging") / "debian" / script).read_text()
    part = re.search(f"{first}.*?{last}", text, re.DOTALL)[0]
    moved = re.sub(r"/(usr|run|proc)/", rf"{root}/\1/", f"home=/usr/lib/flota\n{part}")
    subprocess.run(["sh", "-ec", moved], check=True)


def test_limits_return_unless_somebody_has_changed_them_since(tmp_path):
    for folder in ("usr/lib/flota", "usr/lib/sysctl.d", "run/flota", "proc/sys/fs", "proc/sys/net/netfilter"):
        (tmp_path / folder).mkdir(parents=True)
    (tmp_path / "usr/lib/sysctl.d/60-flota.conf").write_text("fs.raised = 9\nfs.changed = 9\nfs.missing = 9\n")
    limits = [tmp_path / "proc/sys" / name for name in ("fs/raised", "fs/changed", "net/netfilter/nf_conntrack_max")]
    for limit in limits:
        limit.write_text("1")
    run_part(tmp_path, "postinst", "# Record the former", "done .*?\n")
    limits[0].write_text("9")
    limits[1].write_text("20")
    raise_sysctls(tmp_path)
    assert limits[2].read_text() != "1"
    run_part(tmp_path, "postrm", "# Lower the limits", "done\n")
    assert [int(limit.read_text()) for limit in limits] == [1, 20, 1]
