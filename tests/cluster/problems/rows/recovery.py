"""A row for a recovery that could not restore everything."""

from tests.cluster.backups.servers import PASSWORD
from tests.cluster.problems.frame import row
from tests.cluster.problems.rows.volumes import backed_up_volume, smallest_pack
from tests.cluster.waiting import wait_until


# The last stage of its lab, because it replaces the swarm.
@row(
    "recovery-unfinished",
    "controllers",
    "swarm",
    "recovery of the swarm is unfinished",
    stage=9,
    first="remove the causes",
)
def backup_that_cannot_be_read(scene):
    share, password = backed_up_volume(scene, "lost"), scene.folder / "password"
    pack = smallest_pack(share)
    content = pack.read_bytes()
    password.write_text(PASSWORD)
    scene.flota("backup", "create", "--to", "lost")
    scene.flota("swarm", "leave", "--force")
    wait_until(lambda: scene.flota("volume", "rm", "lost", check=False), "the volume is removed", step=1)
    pack.write_bytes(bytes(len(content)))
    failed = scene.nodes["m1"].exec(
        ["flota", "recover", "-f", "--password-file", str(password), str(share)], check=False
    )
    assert failed.returncode == 1, failed
    problem = yield
    pack.write_bytes(content)
    scene.run_fix(problem)
    assert scene.flota("exec", "lost", "cat", "/data/file") == "content\n"
