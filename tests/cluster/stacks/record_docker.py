"""Records a real Docker's answers about a Compose project, for tests/unit/admin/take_over/test_differences.py.

DOCKERD_PATH=FOLDER:FOLDER python -m tests.cluster.stacks.record_docker
"""

import json
import shutil
import tempfile
from pathlib import Path
from typing import Any

from tests.cluster.labs import lab_up
from tests.cluster.stacks.docker_host import DockerHost
from tests.cluster.waiting import wait_until

_ANSWERS = Path(__file__).parents[2] / "unit/admin/take_over/answers"


def record(host: DockerHost) -> dict[str, Any]:
    def get(path: str) -> Any:
        return json.loads(host.sh(f"curl -fsS --unix-socket /run/docker.sock 'http://docker/{path}'"))

    (host.folder / "s").mkdir()
    shutil.copy(_ANSWERS / "compose.yml", host.folder / "s")
    host.sh("docker network create --internal --subnet 172.29.0.0/24 --ip-range 172.29.0.128/25 back")
    host.sh("docker compose up -d --pull never", "s")
    wait_until(lambda: "unhealthy" in host.sh("docker ps"), "the health check fails")
    containers = [get(f"containers/{listed['Id']}/json?size=1") for listed in get("containers/json")]
    return {
        "version": get("version")["Version"].partition("+")[0],
        "containers": sorted(containers, key=lambda container: container["Name"]),
        "image": get("images/postgres:17/json"),
        "network": get("networks/back"),
    }


def main() -> None:
    with tempfile.TemporaryDirectory(dir="/var/tmp") as scratch, lab_up(1, 0, forked=False) as lab:
        answers = record(DockerHost(lab, Path(scratch)))
        text = json.dumps(answers, separators=(",", ":"))
        text = text.replace(scratch, "/srv").replace(f"flota-lab/{lab.name}/m1/", "")
    (_ANSWERS / f"{answers['version'].rpartition('.')[0]}.json").write_text(text + "\n")


if __name__ == "__main__":
    main()
