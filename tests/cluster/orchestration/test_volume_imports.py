"""Data goes into a volume and out again, with real daemons and containers (docs/reference/volume-import.md)."""

import json
import tarfile

from tests.cluster import forking
from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until

# Keeps two counters in two files. After a crash, the first equals the second or is one ahead.
WRITER = "trap exit TERM; while :; do echo >>/data/first; echo >>/data/second; usleep 1000; done"


def test_a_service_runs_on_imported_data_which_an_operator_exports_and_replaces(make_lab, tmp_path) -> None:
    with LabSwarm(make_lab(1, 1)) as swarm:
        m1, w1 = swarm.lab.nodes["m1"], swarm.lab.nodes["w1"]
        m1.flota("user", "create", "ann", str(tmp_path / "ann"), "--role", "operator", "--stack", "shop")

        def as_operator(*arguments: str):
            host = f"tcp://{m1.address}"
            return forking.flota("-H", host, "volume", *arguments, FLOTA_CERT_PATH=str(tmp_path / "ann"))

        (source := w1.disk / "flota/old").mkdir()
        (source / "rows").write_text("old")
        importing = ("volume", "import", "--node", "w1", "--format", "{{.Repeated}}", "shop_data", str(source))
        assert m1.flota(*importing).strip() == "false"
        (source / "rows").write_text("moved in")
        assert m1.flota(*importing).strip() == "true"
        assert "needs the role admin" in as_operator(*importing[1:]).stderr

        flags = ("--detach", "--init", "--label", "com.docker.stack.namespace=shop", "--name", "shop_db")
        m1.flota("service", "create", *flags, "--mount", "source=shop_data,target=/data", "busybox", "sh", "-c", WRITER)
        data = w1.disk / "flota/volumes/shop_data/_data"
        wait_until((data / "second").exists, "the task writes to the imported volume")
        archive = str(tmp_path / "data.tar")
        assert as_operator("export", "--output", archive, "shop_data").returncode == 0
        with tarfile.open(archive) as exported:
            assert exported.extractfile("./rows").read() == b"moved in"
            assert exported.getmember("./first").size - exported.getmember("./second").size in (0, 1)
        assert "is in use" in as_operator("import", "--replace", "shop_data", archive).stderr

        m1.flota("service", "stop", "shop_db")
        wait_until(lambda: not any((data.parent / "users").iterdir()), "the container has released the volume")
        assert "was used since its last import" in m1.exec(["flota", *importing], check=False).stderr
        (data / "rows").write_text("later")
        replaced = as_operator("import", "--replace", "--format", "json", "shop_data", archive)
        assert (data / "rows").read_text() == "moved in", replaced.stderr
        m1.flota("volume", "backup", "restore", "--undo", json.loads(replaced.stdout)[0]["Kept"])
        assert (data / "rows").read_text() == "later"
