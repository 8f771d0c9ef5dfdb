"""Which backups of a volume's name the operators of a stack may read."""

from flota.manager.volumes.backups.ownership import check_readers
from flota.specs.access.ownership import STACK
from flota.v1.backups_pb2 import BackupSnapshot
from tests.unit.manager.volumes.objects import NFS, cases, cluster, node, refusal, says, service, store_with, volume

OPERATED = cluster(users={"ann": {"stacks": ["shop"]}})


@cases(
    no_operators=("",),
    still_a_share=("", OPERATED, node("a", volume(options=NFS))),
    now_local=("could read it", OPERATED),
)
def test_the_backup_of_a_share_is_kept_from_the_operators_of_a_later_volume(expected, given):
    reader = service(spec__annotations__labels={STACK: "shop"})
    backups = {"data": BackupSnapshot(origin="share")}
    assert says(refusal(check_readers, backups, [reader], store_with(*given), ""), expected)
