"""A stack that follows a repository, with a volume that has a copy and backups, and a job with a schedule."""

from pathlib import Path

from flota.lab import Lab
from tests.cluster.git_sync.repository import Repository
from tests.needs import require

COMPOSE = """services:
  db:
    image: busybox:latest
    stop_grace_period: 1s
    command: [sh, -c, "head -c 3000000 /dev/urandom >/data/pages; exec sleep 100000"]
    volumes: [{type: volume, source: data, target: /data, volume: {x-flota: {copies: 2, every: 10s}}}]
    deploy: {placement: {constraints: [node.role == worker]}}
    x-flota: {backups: [{to: nas, schedule: "@daily"}]}
  export:
    image: busybox:latest
    command: [sh, -c, "echo exporting; [ $$FLOTA_RUN != manual-2 ] || { echo no room on /export >&2; exit 3; }"]
    deploy: {mode: replicated-job, restart_policy: {condition: none}, placement: {constraints: [node.role == manager]}}
    x-flota: {schedule: "0 3 * * *", time_zone: Europe/Madrid}
volumes: {data: {}}
"""


def follow(lab: Lab, folder: Path) -> Repository:
    """Serve a repository from m1, follow it as the stack `wiki`, and return it. Backups go to `folder`/nas."""
    require("git")
    require("restic")
    m1, repository = lab.nodes["m1"], Repository(folder / "served/wiki")
    (folder / "nas").mkdir()
    m1.exec(["flota", "secret", "create", "backup-password", "-"], input="a long password")
    flags = ("--password-secret", "backup-password", "--swarm-backup", "none")
    m1.flota("backup", "target", "create", *flags, "nas", str(folder / "nas"))
    m1.flota("backup", "create", "--to", "nas")
    repository.commit({"compose.yml": COMPOSE})
    m1.exec(["git", "daemon", "--detach", "--export-all", f"--listen={m1.address}", f"--base-path={folder}/served"])
    m1.flota("stack", "follow", "wiki", "--git", f"git://{m1.address}/wiki", "--every", "1h")
    return repository
