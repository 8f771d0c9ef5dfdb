"""A real node creates the missing folders of a project, for the container's user."""

from pathlib import Path

import pytest

pytestmark = [pytest.mark.timeout(600), pytest.mark.slow]
FILE = """
services:
  db:
    image: busybox:latest
    init: true
    command: sleep 1000
    user: "1000:1001"
    volumes: ["./data/db:/new", "./own:/own"]
    deploy: {update_config: {monitor: 100ms}}
"""


def test_a_missing_folder_is_created_once_for_the_containers_user(make_lab, tmp_path: Path) -> None:
    m1 = make_lab(1, 0).nodes["m1"]
    (tmp_path / "compose.yml").write_text(FILE)
    (tmp_path / "own").mkdir()
    deploy = ["flota", "stack", "deploy", "-c", f"{tmp_path}/compose.yml", "shop"]
    said = m1.exec(deploy)
    assert f"creates the folder {tmp_path}/data/db on m1" in said.stdout + said.stderr
    assert "cannot start" not in said.stderr
    owners = m1.flota("exec", "shop_db", "sh", "-ec", "echo row >/new/rows; stat -c %u:%g /new /own")
    assert (owners.split(), (tmp_path / "data/db/rows").read_text()) == (["1000:1001", "0:0"], "row\n")

    m1.flota("stack", "rm", "shop")
    (tmp_path / "data").rename(tmp_path / "unmounted")
    refused = m1.exec(deploy, check=False)
    assert (f"mkdir -p {tmp_path}/data/db" in refused.stderr, (tmp_path / "data").exists()) == (True, False)
