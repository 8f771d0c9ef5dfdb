"""A real sshd and a real S3 server on a lab node, and backup targets that use them."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from flota.lab import machine
from flota.lab.lab import LabNode
from tests.cluster.waiting import wait_until
from tests.needs import TOOLS

PASSWORD = "correct horse"
S3_KEYS = "AWS_ACCESS_KEY_ID=backup\nAWS_SECRET_ACCESS_KEY=s3cret-s3cret\n"


def secret(manager: LabNode, name: str, content: str) -> None:
    manager.exec(["flota", "secret", "create", name, "-"], input=content)


def target(manager: LabNode, name: str, url: str, *flags: str, credentials: str = "") -> str:
    """Create a target, and return the warnings. It has no backups of the swarm unless `flags` ask for them."""
    flags = ("--swarm-backup", "none", *flags)
    secret(manager, f"{name}-password", PASSWORD)
    if credentials:
        secret(manager, f"{name}-credentials", credentials)
        flags += ("--credentials-secret", f"{name}-credentials")
    create = ["flota", "backup", "target", "create", "--password-secret", f"{name}-password"]
    return manager.exec([*create, *flags, name, url]).stderr


@contextmanager
def _serving(node: LabNode, script: str, port: int) -> Iterator[None]:
    command = ["unshare", "--mount", "--propagation=private", "/bin/sh", "-c", f"echo $$ >/run/{port}.pid; {script}"]
    process = subprocess.Popen(machine.entering(node.pid, command), env=node.variables())
    try:
        wait_until(lambda: node.exec(["ss", "-Hltn", f"sport = {port}"]).stdout, f"a server on port {port}", step=0.1)
        yield
    finally:
        node.exec(["sh", "-c", f"kill $(cat /run/{port}.pid)"], check=False)
        process.wait(60)


@contextmanager
def sshd(node: LabNode, scratch: Path) -> Iterator[str]:
    """Run an SFTP server and yield its URL. Writes the key pairs `host` and `user` to `scratch`."""
    for name in ("host", "user"):
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", scratch / name], check=True)
    (scratch / "accounts").write_text("root:x:0:0:root:/root:/bin/sh\nsshd:x:100:65534::/run/sshd:/usr/sbin/nologin\n")
    (scratch / "shadow").write_text("root:*:19000:0:99999:7:::\n")
    (scratch / "banner").write_text("Authorized users only. Permission denied to all others.\n")
    (scratch / "sshd_config").write_text(
        f"ListenAddress {node.address}:2222\nHostKey {scratch}/host\nAuthorizedKeysFile {scratch}/user.pub\n"
        "StrictModes no\nPidFile none\nLogLevel ERROR\nSubsystem sftp internal-sftp\n"
        f"Banner {scratch}/banner\n"
        # The default key exchange takes a tenth of a second of CPU time.
        "KexAlgorithms curve25519-sha256\n"
    )
    # A private mount namespace keeps this machine's accounts unchanged.
    script = (
        f"mkdir -p /run/sshd && mount --bind {scratch}/accounts /etc/passwd "
        f"&& mount --bind {scratch}/shadow /etc/shadow && exec {TOOLS['sshd']} -D -e -f {scratch}/sshd_config"
    )
    with _serving(node, script, 2222):
        yield f"sftp://root@{node.address}:2222{scratch}/backups"


@contextmanager
def s3(node: LabNode, scratch: Path) -> Iterator[str]:
    """Run an S3 server and yield its URL. The bucket is the directory `scratch`/s3/bucket."""
    (scratch / "s3/bucket").mkdir(parents=True, exist_ok=True)
    script = (
        f"exec {TOOLS['rclone']} serve s3 --quiet --config /dev/null --cache-dir {scratch}/cache "
        f"--addr {node.address}:9000 --auth-key backup,s3cret-s3cret {scratch}/s3"
    )
    with _serving(node, script, 9000):
        yield f"s3:http://{node.address}:9000/bucket/swarm-a"
