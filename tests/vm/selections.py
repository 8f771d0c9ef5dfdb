"""The scenario `selections`: checks that apt can add flota to common package sets without removing a package.

Nothing is installed: each selection is a dpkg status file, made from Debian's package lists.
"""

import re
import tempfile
from pathlib import Path

from tests.vm.debian import CACHE, Transcript, Wrong, package, run

BASE = "?essential ?priority(required) ?priority(important) openssh-server"
INSTALLER = f"{BASE} ?priority(standard) linux-image-amd64 busybox console-setup"
CLOUD = (
    f"{BASE} linux-image-cloud-amd64 grub-cloud-amd64 cloud-init cloud-guest-utils cloud-initramfs-growroot apparmor "
    "netplan.io systemd-resolved unattended-upgrades sudo curl socat tcpdump chrony awscli waagent qemu-guest-agent"
)
SELECTIONS = {
    "the installer's server": f"{INSTALLER} grub-pc task-ssh-server task-web-server lvm2 mdadm cryptsetup-initramfs",
    "the installer's desktop": f"{INSTALLER} grub-efi-amd64 task-gnome-desktop task-laptop",
    "a cloud image": CLOUD,
    "Debian's Docker": f"{INSTALLER} docker.io docker-compose",
    "Docker's own packages": f"{INSTALLER} iptables pigz git dbus-user-session slirp4netns",
    "the busybox of flota 0.3.0": f"{BASE} linux-image-amd64 busybox-static",
}
# Docker's packages are not in Debian. These entries stand for them, with the conflicts that they declare.
FOREIGN = {
    "Docker's own packages": {
        "containerd.io": "Provides: containerd, runc\nConflicts: containerd, runc",
        "docker-ce": "Depends: containerd.io, docker-ce-cli, iptables, nftables\nConflicts: docker.io",
        "docker-ce-cli": "Conflicts: docker.io",
        "docker-ce-rootless-extras": "Conflicts: rootlesskit",
        "docker-compose-plugin": "Conflicts: docker-compose",
    }
}
SOURCE = "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] http://deb.debian.org/debian {} main\n"


class Solver:
    """apt with the package lists of one suite, and with its own state in `folder`."""

    def __init__(self, suite: str, folder: Path) -> None:
        (folder / "lists/partial").mkdir(parents=True)
        (folder / "sources.list").write_text(SOURCE.format(suite))
        self._status = folder / "status"
        self._status.touch()
        settings = (
            f"Dir::Etc::sourcelist={folder}/sources.list", "Dir::Etc::sourceparts=-", f"Dir::State={folder}",
            f"Dir::State::status={self._status}", f"Dir::Cache={folder}", "Dir::Cache::srcpkgcache=sources.bin",
            "Dir::Cache::pkgcache=all.bin", "Acquire::GzipIndexes=false",
            "Acquire::Languages=none", "APT::Install-Recommends=true",
        )  # fmt: skip
        self._options = [f"--option={setting}" for setting in settings]
        run("apt-get", *self._options, "update", "--error-on=any")

    def added_by(self, *arguments: str) -> list[str]:
        """Return the packages that `apt-get install` would add. Raises Wrong if it would fail or remove one."""
        # --simulate would also order the installation, which takes ten times as long.
        plan = run("apt-get", *self._options, "install", "--print-uris", "--yes", "--no-remove", *arguments)
        return re.findall(r"^'\S+' ([^_]+)_", plan, re.MULTILINE)

    def assume(self, selection: str) -> None:
        """Mark only the selection's packages, including recommended ones, as installed."""
        self._status.write_text("")
        names = self.added_by(*SELECTIONS[selection].split())
        entries = run("apt-cache", *self._options, "show", "--no-all-versions", *names).strip().split("\n\n")
        for name, relations in FOREIGN.get(selection, {}).items():
            entries.append(f"Package: {name}\nVersion: 1\nArchitecture: all\n{relations}")
        self._status.write_text("".join(f"{entry}\nStatus: install ok installed\n\n" for entry in entries))


def selections(transcript: Transcript) -> None:
    """Run the scenario. Raises Wrong."""
    file = str(package())
    for suite in ("bookworm", "trixie"):
        with tempfile.TemporaryDirectory(dir=CACHE) as folder:
            solver = Solver(suite, Path(folder))
            for selection in SELECTIONS:
                solver.assume(selection)
                try:
                    # `node add` leaves out recommended packages, and a user's `apt install` does not.
                    needed, usual = solver.added_by("--no-install-recommends", file), solver.added_by(file)
                    if kernels := [name for name in usual if name.startswith("linux-image")]:
                        raise Wrong(f"the package brings {', '.join(kernels)}")
                except Wrong as wrong:
                    raise Wrong(f"{suite} with {selection}: {wrong}") from None
                transcript.say(f"  {suite} with {selection}: {len(needed)} packages are added, none is removed")
