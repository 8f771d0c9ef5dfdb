"""A project with relative bind mounts moves from one machine to a followed stack, as in its guide."""

import os
from pathlib import Path

import pytest

from tests.cluster.git_sync.shop import Shop
from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until

pytestmark = [pytest.mark.timeout(600), pytest.mark.needs("git"), pytest.mark.slow]
DB = """
x-all: &all {image: "busybox:latest", init: true, command: sleep 1000, user: "1000"}
x-quick: &quick {update_config: {monitor: 500ms}, rollback_config: {monitor: 0s}}
services:
  db: {<<: *all, deploy: *quick, volumes: ["./data:/data"]}
"""
WEB = """
  web:
    <<: *all
    deploy: {<<: *quick, mode: global}
    volumes: ["./site:/site:ro", "./site/up:/site/up", "./site/up/a:/a", "./site:/copy", "./site/page:/page",
              "./storage:/storage"]
    tmpfs: /run:exec
"""
# The machine's folders that its curl needs.
LIBRARIES = [path for path in ("/usr", "/lib", "/lib64") if Path(path).exists()]


def test_a_project_keeps_its_files_and_data(make_lab, tmp_path: Path) -> None:
    with LabSwarm(make_lab(1, 1)) as swarm:
        shop = Shop(swarm, tmp_path)
        folder, commit = shop.repository.folder, shop.push
        deploy = ("stack", "deploy", "-c", str(folder / "compose.yml"), "shop")

        def on_all_nodes(script: str) -> list[str]:
            return [shop.flota("exec", task, "sh", "-ec", script) for task in shop.tasks("web")]

        shop.repository.commit({"compose.yml": DB, ".gitignore": "/data", "data/table": "orders"})
        os.chown(folder / "data/table", 1000, 1000)
        shop.flota(*deploy)
        with pytest.raises(Exception, match="data holds data, and would become the empty volume shop_data"):
            shop.flota(*deploy, "--ship-files")
        follow = ("stack", "follow", "shop", "--git", shop.url)
        assert "to the empty volume shop_data" in shop.as_operator(*follow).stderr

        mounts = "--mount=source=shop_data,target=/data", "--mount=type=bind,src=/var/run/docker.sock,dst=/docker.sock"
        mounts += tuple(f"--mount=type=bind,src={path},dst={path},ro" for path in LIBRARIES)
        shop.flota("service", "create", "--name=import", "--init", *mounts, "busybox:latest", "sleep", "1d")
        shop.flota("cp", "--archive", f"{folder}/data/.", "import:/data")
        curl = "/usr/bin/curl", "-f", "--unix-socket", "/docker.sock", "--json", '{"Name": "inside"}'
        shop.flota("exec", "import", *curl, "http://localhost/volumes/create")
        audit = "audit", "--format={{.Who}}: {{.Call}} {{.Subject}}"
        wait_until(lambda: "service import: CreateVolume inside" in shop.flota(*audit), "the audit record")
        shop.flota("service", "rm", "import")
        site = {"site/page": "one", "site/link": Path("page"), "site/.dockerignore": "*"}
        shop.runs(commit({"compose.yml": DB + WEB, "storage/cache/views/.gitkeep": "", **site}))
        on_all_nodes("touch /storage/cache/a /storage/cache/views/a; cp /bin/true /run; /run/true")
        shop.flota("exec", "shop_db", "sh", "-c", "printf ,more >>/data/table")
        script = "touch /copy/new /a/x; rm /site/up/a/x; echo >/page; echo >/copy/page; stat -c %a /site /site/page"
        assert on_all_nodes(f"{script}; readlink /site/link; cat /site/link") == ["755\n644\npage\none"] * 2

        db = shop.tasks("db")
        shop.runs(commit({"site/page": "two"}))
        assert on_all_nodes("test ! -e /copy/new; cat /site/page /page") == ["twotwo"] * 2
        assert "Nothing changed" in shop.flota(*deploy, "--ship-files")
        (folder / "site/page").write_text("three")
        shop.flota(*deploy, "--ship-files")
        assert on_all_nodes("cat /page") == ["three"] * 2
        shop.flota("stack", "rollback", "shop")
        assert on_all_nodes("cat /page") == ["two"] * 2

        # The mounts stay as they are without the option.
        shop.flota(*deploy)
        assert on_all_nodes("cat /page") == ["three"] * 2
        assert "to a copy of the project's files" in shop.fails(commit({".gitignore": ""}))
        assert (shop.tasks("db"), shop.flota("exec", "shop_db", "cat", "/data/table")) == (db, "orders,more")

        built = DB + "  built: {build: app, init: true, command: sleep 1000, deploy: *quick}"
        pointer = f"version https://git-lfs.github.com/spec/v1\noid sha256:{'0' * 64}\nsize 9\n"
        dockerfile = "FROM busybox:latest\nARG FLOTA_COMMIT\nENV ID=$FLOTA_COMMIT\nCOPY . /app\n"
        (folder / "data/table").unlink()
        files = {"compose.yml": built, "app/Dockerfile": dockerfile, "app/model": pointer}
        assert "app/model is in Git LFS" in shop.fails(commit(files))
        shop.runs(last := commit({"app/.dockerignore": "model"}))
        assert shop.flota("exec", "shop_built", "sh", "-c", "echo $ID").startswith(last)

        shop.flota("volume", "import", "shop_seed", str(folder / "site"))
        seeded = built + "\n  seeded: {<<: *all, deploy: *quick, volumes: [./seed:/seed]}"
        for content in ("first", "second"):
            shop.runs(commit({"compose.yml": seeded, "seed/page": content}))
            assert shop.flota("exec", "shop_seeded", "cat", "/seed/page") == "three"
