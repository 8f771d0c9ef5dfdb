"""The test `apparmor`: Debian's kernel loads the containers' AppArmor profile, and crun applies it to a container.

The machine has only busybox, crun and apparmor_parser, in memory: it boots within seconds.
"""

import json
import re
import shutil
import subprocess
import tempfile
from pathlib import Path

from tests.vm.debian import CACHE, ROOT, Transcript, Wrong, need, run

APPLETS = ("cat", "echo", "grep", "head", "kill", "ln", "mkdir", "mount", "poweroff", "sed", "sh", "sleep")
INIT = """#!/bin/sh
export PATH=/bin:/sbin
mount -t proc proc /proc; mount -t sysfs sys /sys; mount -t securityfs sec /sys/kernel/security
mount -t devtmpfs dev /dev; mkdir -p /dev/pts /dev/shm; mount -t devpts pts /dev/pts; mount -t tmpfs run /run
mount -t cgroup2 cgroup2 /sys/fs/cgroup
ln -s /proc/self/fd /dev/fd; sleep 1000 & echo $! >/bundle/rootfs/outside
apparmor_parser --replace --skip-cache --quiet --config-file /dev/null </profile && echo "STORY loaded"
crun --cgroup-manager=disabled run --no-pivot -b /bundle one 2>&1 | sed "s/^/STORY /"
poweroff -f
"""
# Actions tried in a container, and whether they are allowed.
TRIED = (
    ("grep -q '^flota-default (enforce)' /proc/self/attr/current", True),
    ("echo 5 >/proc/self/oom_score_adj", True),
    ("echo x >/tmp/file && cat /tmp/file", True),
    ("sleep 100 & kill $!", True),
    ("mount -t tmpfs x /tmp", False),
    ("kill $(cat /outside)", False),
    ("echo x >/proc/sys/kernel/core_pattern", False),
    ("echo 1 >/sys/kernel/profiling", False),
    ("head -c 1 /proc/kcore >/dev/null", False),
)
LIMIT = 900


def apparmor(transcript: Transcript) -> None:
    """Run the test. Raises Wrong."""
    need({"qemu-system-x86": "/usr/bin/qemu-system-x86_64", "busybox-static": "/bin/busybox", "crun": "/usr/bin/crun"})
    with tempfile.TemporaryDirectory(dir=CACHE) as scratch:
        initial = Path(scratch) / "initrd"
        _make(Path(scratch) / "root", initial)
        line = "console=ttyS0 quiet loglevel=0 apparmor=1 security=apparmor mitigations=off no_timer_check"
        command = [
            "nice", "-n", "5", "qemu-system-x86_64", "-accel", "tcg", "-cpu", "max,la57=off", "-m", "512",
            "-nodefaults", "-display", "none", "-no-reboot", "-serial", "stdio",
            "-kernel", str(_kernel()), "-initrd", str(initial), "-append", line,
        ]  # fmt: skip
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=LIMIT)
    reported = re.findall(r"STORY (.*?)\r?$", done.stdout, re.MULTILINE)
    for words in reported:
        transcript.say(f"  {words}")
    wanted = ["loaded", *(f"{'may' if may else 'may not'}: {what}" for what, may in TRIED)]
    if missing := [words for words in wanted if words not in reported]:
        raise Wrong(f"not so: {'; '.join(missing)}\n{done.stdout[-2000:]}")


def _kernel() -> Path:
    """Debian's kernel, downloaded once."""
    found = next(CACHE.glob("apparmor/boot/vmlinuz-*"), None)
    if found is None:
        depends = run("apt-cache", "depends", "linux-image-cloud-amd64")
        place = CACHE / "apparmor"
        place.mkdir(exist_ok=True)
        [package] = re.findall(r"Depends: (linux-image-\d\S+)", depends)
        run(
            "sh",
            "-c",
            f"cd '{place}' && apt-get download -qq {package} && dpkg-deb --fsys-tarfile *.deb | tar -x ./boot",
        )
        [found] = place.glob("boot/vmlinuz-*")
    return found


def _make(root: Path, target: Path) -> None:
    rootfs = root / "bundle/rootfs"
    for place in (root, rootfs):
        for name in ("bin", "dev", "etc", "proc", "run", "sbin", "sys", "tmp"):
            (place / name).mkdir(parents=True)
        shutil.copy("/bin/busybox", place / "bin")
        for applet in APPLETS:
            (place / "bin" / applet).symlink_to("busybox")
    for program, place in ((ROOT / ".cache/apparmor/apparmor_parser", "sbin"), (Path("/usr/bin/crun"), "bin")):
        shutil.copy(program, root / place)
        for library in re.findall(r"(/\S+) \(0x", run("ldd", str(program))):
            (root / library[1:]).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(library, root / library[1:])
    own = [
        str(ROOT / ".venv/bin/python"),
        "-c",
        "from flota.worker.runtime.security.apparmor import profile; print(profile())",
    ]
    (root / "profile").write_text(run(*own))
    (root / "init").write_text(INIT)
    (root / "init").chmod(0o755)
    run("sh", "-c", f"cd '{root}/bundle' && crun spec")
    tried = "".join(
        f"if ({what}) >/dev/null 2>&1; then echo 'may: {_quoted(what)}'; else echo 'may not: {_quoted(what)}'; fi\n"
        for what, _ in TRIED
    )
    file = root / "bundle/config.json"
    config = json.loads(file.read_text())
    config["process"] |= {"terminal": False, "args": ["sh", "-c", tried], "apparmorProfile": "flota-default"}
    for kind in config["process"]["capabilities"]:
        config["process"]["capabilities"][kind] = ["CAP_KILL", "CAP_SYS_ADMIN", "CAP_SYS_RESOURCE"]
    config["root"]["readonly"] = False
    # No masked or read-only paths, so that only the profile can deny an action.
    config["linux"] |= {"maskedPaths": [], "readonlyPaths": []}
    namespaces = config["linux"]["namespaces"]
    config["linux"]["namespaces"] = [one for one in namespaces if one["type"] not in ("cgroup", "pid")]
    config["mounts"] = [one for one in config["mounts"] if one["type"] != "cgroup"]
    for one in config["mounts"]:
        one["options"] = [option for option in one.get("options", ()) if option != "ro"]
    file.write_text(json.dumps(config))
    run("sh", "-c", f"cd '{root}' && find . | busybox cpio -o -H newc 2>/dev/null | gzip -1 >'{target}'")


def _quoted(text: str) -> str:
    return text.replace("'", "'\\''")
