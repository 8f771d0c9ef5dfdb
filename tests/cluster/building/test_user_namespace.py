"""With --userns-remap, RUN is in the containers' user namespace, and images are the same as without."""

import tempfile
from pathlib import Path

from flota.v1.process_pb2 import SubordinateIds
from tests.cluster.building.copy_cases import CONTEXT, ROWS
from tests.cluster.building.node import Node
from tests.cluster.runtime.world import private_mounts


def test_images_are_the_same_with_userns_remap() -> None:
    with tempfile.TemporaryDirectory(prefix="flota-users-") as directory, private_mounts():
        # Let other users traverse the directory, as they can /run and /var/lib.
        Path(directory).chmod(0o711)
        node = Node(Path(directory), SubordinateIds(first_user=200_000, first_group=300_000, count=65_536))
        try:
            assert node.build("FROM busybox\nRUN cat /proc/self/uid_map >/o").text("/o").split()[1] == "200000"
            for name in ("bind mounts", "mount of a stage", "cache with an owner", "secrets", "deleted and renamed"):
                instructions, files = ROWS[name]
                assert node.build(f"FROM busybox\n{instructions}", CONTEXT, secrets={"key": b"hush"}).files == files
        finally:
            node.close()
