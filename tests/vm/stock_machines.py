"""Machines as Debian's installer leaves them, emulated by QEMU on the network of `Machines`.

Each has Debian's kernel and initramfs, the standard packages, ifupdown, AppArmor, 1 GB of memory and 1 GB of swap.
Emulation is about twenty times slower than this machine, so the disk is prepared in a chroot, and flota's command line
runs here.
"""

import os
import shlex
import shutil
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.vm.debian import ROOT, Wrong, dependencies, minimal_tree, need, pool_hooks, run, wait
from tests.vm.machines import IN_NETWORK, SUBNET, Client, overlay, tap

# The timeout in seconds for any operation on an emulated machine, also on a busy host.
LIMIT = 600
# The last octet of each machine's address. It is also the network card's PCI slot, so one disk suits all machines.
NUMBERS = {"m1": 21, "m2": 22, "m3": 23, "w1": 24, "w2": 25}
# What the installer adds to the packages of standard priority.
PACKAGES = ("linux-image-amd64", "initramfs-tools", "busybox", "zstd", "apparmor", "openssh-server", "e2fsprogs")
# Installed packages that the machines' apt source has too, besides flota's dependencies.
REPLACEABLE = ("apparmor", "libc6", "systemd")
# More packages of that source. Release 0.3.0 depends on busybox-static, and other scenarios install the others.
AVAILABLE = ("busybox-static", "curl", "nginx-light", "python3-pip-whl", "runc", "sudo", "ufw")
# Files that take long to install and index, and that no virtual server reads.
DRIVERS = ("gpu", "media", "iio", "infiniband", "scsi", "usb", "staging", "comedi", "net/ethernet", "net/wireless")
UNUSED = (
    *(f"/usr/share/{folder}/*.{suffix}" for folder, suffix in (("doc", "*"), ("man", "gz"), ("locale", "mo"))),
    *(f"*/kernel/{folder}/*" for folder in ("sound", *(f"drivers/{name}" for name in DRIVERS))),
)
# The initramfs has only the drivers of this machine, as with the installer's choice "targeted".
TARGETED = (
    'cd "$1" && mkdir -p etc/initramfs-tools/conf.d usr/share/initramfs-tools/modules.d && '
    "printf '%s\\n' MODULES=list RESUME=none FSTYPE=ext4 >etc/initramfs-tools/conf.d/driver-policy && "
    "printf '%s\\n' virtio_pci virtio_blk crc32c_generic ext4 >usr/share/initramfs-tools/modules.d/virtual"
)
INTERFACE = "allow-hotplug ens{0}\niface ens{0} inet static\n  address {1}.{0}/24\n  gateway {2}\n"
FILES = {
    "etc/fstab": "/dev/vda / ext4 errors=remount-ro 0 0\n/dev/vdb none swap sw 0 0\n",
    "etc/machine-id": "",
    "etc/hosts": "127.0.0.1 localhost\n" + "".join(f"{SUBNET}.{number} {name}\n" for name, number in NUMBERS.items()),
    "etc/resolv.conf": f"nameserver {Client.address}\n",
    "etc/network/interfaces.d/lan": "".join(INTERFACE.format(one, SUBNET, Client.address) for one in NUMBERS.values()),
    "etc/apt/sources.list": "deb [trusted=yes] file:/pool ./\n",
    "etc/systemd/system.conf.d/slow.conf": "[Manager]\nDefaultTimeoutStartSec=900\nDefaultDeviceTimeoutSec=900\n",
    # With PAM, a login would start a second systemd.
    "etc/ssh/sshd_config.d/plain.conf": "UsePAM no\n",
    # Otherwise the first boot rebuilds caches that are up to date.
    "etc/.updated": "",
    "var/.updated": "",
}
# Units that only cost time. Debian's timers are disabled too: they would take the CPU or apt's lock at random.
MASKED = (
    "cron.service", "e2scrub_reap.service", "getty.target", "systemd-timesyncd.service", "systemd-binfmt.service",
    "wtmpdb-update-boot.service", "systemd-tmpfiles-clean.timer", "sys-kernel-tracing.mount",
    "sys-kernel-debug.mount", "dev-hugepages.mount", "systemd-udev-load-credentials.service",
    *(f"modprobe@{module}.service" for module in ("configfs", "drm", "efi_pstore", "fuse")),
)  # fmt: skip
COMMAND_LINE = (
    "console=ttyS0 root=/dev/vda ro quiet fsck.mode=skip systemd.ssh_auto=no "
    # The host may suspend the emulation for seconds.
    "no_timer_check tsc=reliable nowatchdog "
    # Without address randomization, QEMU reuses its translation of a program at the program's next start.
    "norandmaps nokaslr mitigations=off init_on_alloc=0 cryptomgr.notests "
    "lsm=yama,apparmor modprobe.blacklist=ata_piix,ata_generic,floppy,pcspkr,i2c_piix4,psmouse,serio_raw,evdev "
    "initcall_blacklist=tracer_init_tracefs,trace_eval_init,ftrace_check_for_weak_functions"
)


def stock_tree(suite: str, *more: str) -> Path:
    """Return the cached files of a machine without flota, and with the packages in `more`."""
    need({"dpkg-dev": "/usr/bin/dpkg-scanpackages"})
    options = (
        "--variant=standard", "--dpkgopt=force-unsafe-io", *(f"--dpkgopt=path-exclude={files}" for files in UNUSED),
        f"--essential-hook={TARGETED}", *pool_hooks([*dependencies(), *REPLACEABLE, *AVAILABLE]),
    )  # fmt: skip
    return minimal_tree("-".join(["stock", suite, *more]), [*PACKAGES, *more], suite, options)


def make_disks(tree: Path, package: Path | None, files: dict[str, str], where: Path) -> None:
    """Write the disks and the SSH key that all machines share into `where`. `files` are added to the root disk."""
    run("ssh-keygen", "-qN", "", "-t", "ed25519", "-f", f"{where}/key")
    with overlay(tree, where / "stock") as root:
        for name in ("etc/hostname", "var/lib/dbus/machine-id"):
            (root / name).unlink(missing_ok=True)
        for name, text in (FILES | files | {"root/.ssh/authorized_keys": (where / "key.pub").read_text()}).items():
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).unlink(missing_ok=True)
            (root / name).write_text(text)
        for unit in MASKED:
            (root / "etc/systemd/system" / unit).symlink_to("/dev/null")
        shutil.rmtree(root / "etc/systemd/system/timers.target.wants")
        # Debian 13 has a hundred profiles for programs that are not installed, and would compile them while it boots.
        for profile in (root / "etc/apparmor.d").iterdir():
            if profile.is_file() and profile.name != "lsb_release":
                profile.unlink()
        if package:
            _install(package, root)
        run("mke2fs", "-q", "-t", "ext4", "-E", "lazy_itable_init=0", "-d", str(root), f"{where}/root.raw", "4G")
    run("truncate", "--size=1G", f"{where}/swap.raw")
    run("mkswap", f"{where}/swap.raw")


def _install(package: Path, root: Path) -> None:
    shutil.copy(package, root / "flota.deb")
    script = """
        mount -t proc proc /proc; mount -t tmpfs shm /dev/shm
        printf '#!/bin/sh\\nexit 101\\n' >/usr/sbin/policy-rc.d; chmod +x /usr/sbin/policy-rc.d
        apt-get update -qq; apt-get install -qy --no-install-recommends /flota.deb
        rm /flota.deb /usr/sbin/policy-rc.d
    """
    environment = ("env", "-i", "PATH=/usr/sbin:/usr/bin", "DEBIAN_FRONTEND=noninteractive")
    run("unshare", "--mount", "--net", "--pid", "--fork", "chroot", str(root), *environment, "sh", "-ec", script)


class StockMachine:
    """One emulated machine. Its writes to the shared disks are private, and last until it is switched off."""

    def __init__(self, name: str, where: Path) -> None:
        self.name, self.address, self._where = name, f"{SUBNET}.{NUMBERS[name]}", where
        # `packets` is a capture of all traffic on the network card.
        self.console, self.packets = where / f"{name}.console", where / f"{name}.pcap"
        self._connection: subprocess.Popen[bytes] | None = None

    @contextmanager
    def running(self, tree: Path, sockets: Path) -> Iterator[None]:
        """Run the machine with the kernel of `tree` during the block. The path `sockets` must be short."""
        [kernel], [initramfs], number = tree.glob("boot/vmlinuz-*"), tree.glob("boot/initrd.img-*"), NUMBERS[self.name]
        self._socket = sockets / f"{self.name}.flota"
        self.host = f"unix://{self._socket}"
        self._ssh = [
            *IN_NETWORK, "ssh", "-nF", "none", "-i", f"{self._where}/key", "-S", f"{sockets}/{self.name}.ssh",
            "-oBatchMode=yes", "-oStrictHostKeyChecking=no", "-oUserKnownHostsFile=/dev/null", "-oLogLevel=ERROR",
            "-oKexAlgorithms=curve25519-sha256", "-oStreamLocalBindUnlink=yes", f"root@{self.address}",
        ]  # fmt: skip
        drives = (f"file={self._where}/{disk}.raw,if=virtio,format=raw,snapshot=on" for disk in ("root", "swap"))
        with tap(self.name) as network:
            # One processor without AVX is the cheapest to emulate.
            command = [
                *IN_NETWORK, "setpriv", "--pdeathsig=KILL", "qemu-system-x86_64", "-accel", "tcg,tb-size=1024",
                "-cpu", "Nehalem", "-m", "1024", "-nodefaults", "-display", "none", "-serial", f"file:{self.console}",
                "-kernel", str(kernel), "-initrd", str(initramfs), "-device", "virtio-rng-pci",
                "-append", f"{COMMAND_LINE} systemd.hostname={self.name}",
                *(word for drive in drives for word in ("-drive", drive)), "-netdev", network,
                "-device", f"virtio-net-pci,netdev=lan,romfile=,addr={number:x},mac=02:00:00:00:90:{number}",
                "-object", f"filter-dump,id=dump,netdev=lan,file={self.packets}",
            ]  # fmt: skip
            # Use a new session, because Linux divides a busy host's CPU time among sessions.
            with subprocess.Popen(command, stdin=subprocess.DEVNULL, start_new_session=True) as process:
                try:
                    yield
                finally:
                    process.kill()
                    self._disconnect()

    def connect(self) -> None:
        """Wait for sshd, and open the connection that carries all commands and the daemon's socket. Raises Wrong."""

        def is_connected() -> bool:
            if self._connection is None or self._connection.poll() is not None:
                command = [*self._ssh, "-MN", "-L", f"{self._socket}:/run/flota/flota.sock"]
                self._connection = subprocess.Popen(command, stderr=subprocess.DEVNULL)
            return self._socket.exists()

        self._disconnect()
        wait(f"{self.name} boots", is_connected, LIMIT, pause=1)

    def _disconnect(self) -> None:
        if self._connection is not None:
            self._connection.terminate()
            self._connection.wait()
        self._socket.unlink(missing_ok=True)

    def inside(self, *argv: str, limit: float = LIMIT) -> str:
        """Run a command in the machine and return its output. Raises Wrong."""
        return run("timeout", str(limit), *self._ssh, shlex.join(argv))

    def started(self, *argv: str) -> subprocess.Popen[str]:
        """Start a command in the machine, with its output in a pipe. It ends with the connection."""
        return subprocess.Popen([*self._ssh, shlex.join(argv)], stdout=subprocess.PIPE, text=True)

    def sh(self, script: str) -> str:
        """Run a script in the machine and return its output. Raises Wrong."""
        return self.inside("sh", "-ec", script).strip()

    def flota(self, line: str, limit: float = LIMIT) -> str:
        """Run this checkout's command line against the machine's daemon, and return its output. Raises Wrong."""
        environment = (f"PATH={os.defpath}", f"HOME={self._where}", f"FLOTA_HOST={self.host}")
        command = ("timeout", str(limit), f"{ROOT}/.venv/bin/flota", *shlex.split(line))
        done = subprocess.run(
            [*IN_NETWORK, "env", "-i", *environment, *command], input="", capture_output=True, text=True
        )
        if done.returncode:
            raise Wrong(f"{self.name}: flota {line}: exit status {done.returncode}\n{done.stdout}{done.stderr}")
        # Standard error may have hints about the swarm's problems.
        return done.stdout.strip()

    def journal(self) -> str:
        """The last lines of the console and of the daemon's log, for debugging."""
        try:
            logged = self.inside("journalctl", "--unit=flota", "--lines=40", "--output=cat", limit=60)
        except Wrong as wrong:
            logged = str(wrong)
        console = self.console.read_text(errors="replace").splitlines() if self.console.exists() else []
        return "\n".join([f"--- {self.name}", *console[-15:], logged])


@contextmanager
def booted(names: Sequence[str], tree: Path, where: Path) -> Iterator[list[StockMachine]]:
    """Run machines from the disks in `where` during the block. Adds their logs to the error of a failed check."""
    machines = [StockMachine(name, where) for name in names]
    with tempfile.TemporaryDirectory() as sockets, ExitStack() as stack:
        for machine in machines:
            stack.enter_context(machine.running(tree, Path(sockets)))
        try:
            for machine in machines:
                machine.connect()
            yield machines
        except Wrong as wrong:
            raise Wrong("\n".join(["", *(machine.journal() for machine in machines), str(wrong)])) from None
