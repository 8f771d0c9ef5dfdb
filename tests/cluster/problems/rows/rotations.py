"""Rows for rotations of secrets and keys."""

import os
import subprocess

from tests.cluster.problems.frame import IN_PROCESS, row
from tests.cluster.waiting import wait_until


@row("version-outdated", IN_PROCESS, "behind", "service behind still uses secret vault_key")
def service_outside_the_stack(scene):
    def deploy(value):
        file = scene.folder / "vault.yml"
        file.write_text(f"services: {{web: {{image: web}}}}\nsecrets: {{key: {{content: {value}}}}}")
        scene.flota("stack", "deploy", "-d", "-c", str(file), "vault")

    deploy("old")
    scene.service("behind", "--secret", "vault_key")
    deploy("new")
    yield


@row("root-rotation-unfinished", "conditions", "swarm", "rotation waits for w3", stage=10, shows="w3")
def node_is_off(scene):
    scene.lab.kill("w3")
    scene.flota("swarm", "ca", "--rotate", "--detach")
    yield
    scene.flota("node", "rm", "--force", "w3")


@row("backup-password-unfinished", "conditions", "swarm", "backup target rekeyed has not ended", stage=9)
def locked_repository(scene):
    (share := scene.folder / "rekeyed").mkdir()
    restic = ["restic", "--no-cache", "--repo", str(share / "volumes/data")]

    def run(password, *words):
        environment = os.environ | {"RESTIC_PASSWORD": password}
        return subprocess.Popen([*restic, *words], env=environment, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL)

    def succeeds(password, *words):
        with run(password, *words) as process:
            return process.wait() == 0

    for password in ("first", "second"):
        scene.flota("secret", "create", password, "-", input=password)
    scene.flota("backup", "target", "create", "--password-secret=first", "--swarm-backup=none", "rekeyed", str(share))
    assert succeeds("first", "init")
    # The lock of a running backup allows a new key, but not the removal of the old one.
    with run("first", "backup", "--stdin"):
        wait_until(lambda: list(share.glob("volumes/data/locks/*")), "restic has its lock")
        scene.flota("backup", "target", "update", "--password-secret=second", "rekeyed", check=False)
    scene.run_fix((yield))
    assert (succeeds("first", "snapshots"), succeeds("second", "snapshots")) == (False, True)
