"""A written path that is no longer shipped shows what the new version has there, and keeps the task's own files."""

from pathlib import Path

import pytest

pytestmark = [pytest.mark.timeout(900), pytest.mark.slow]
STACK = """
services:
  web:
    image: web:1
    init: true
    command: sleep 1000
    user: "1000"
    deploy: {update_config: {monitor: 500ms}}
"""
FOLDERS = ["app/conf", "app/dropped", "site/conf"]
FILES = ["app/file", "etc/baked", "etc/config", "shop.db"]


def test_the_new_version_is_not_hidden_by_a_former_mount(make_lab, tmp_path: Path) -> None:
    m1 = make_lab(1, 0).nodes["m1"]
    (tmp_path / "Dockerfile").write_text("FROM busybox\nRUN echo image >/etc/baked\n")
    m1.flota("image", "build", "--network", "none", "-t", "web:1", str(tmp_path))

    def deploy(version: str, folders: list[str], rest: str) -> None:
        for name in (*FILES, *(f"{folder}/main" for folder in folders)):
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(f"{version}\n")
        (file := tmp_path / "compose.yml").write_text(STACK + rest)
        m1.flota("stack", "deploy", "--ship-files", "-c", str(file), "shop")

    def run(script: str) -> str:
        return " ".join(m1.flota("exec", "shop_web", "sh", "-ec", f"cd /; {script}").split())

    deploy("1", FOLDERS, f"    volumes: {[f'./{path}:/{path}' for path in (*FOLDERS, *FILES)]}")
    run(f"echo row | tee -a {' '.join(FILES)} {' '.join(f'{folder}/log' for folder in FOLDERS)}")
    (tmp_path / "app/dropped/main").unlink()
    (tmp_path / "app/dropped").rmdir()
    rest = """\
    volumes: ["./app:/app", "./site:/site:ro"]
    configs: [{source: own, target: /etc/config}]
configs: {own: {file: etc/config}}
"""
    for version in "23":
        deploy(version, ["app/conf", "site/conf"], rest)
        assert run("cat app/conf/main site/conf/main app/file etc/config etc/baked") == f"{version} " * 4 + "image"
        assert run("cat shop.db app/conf/log site/conf/log app/dropped/*") == "1 row row row row"
    kept = [path.read_text() for path in m1.disk.glob("flota/**/volumes/shop_web.*/_data/*") if path.is_file()]
    assert kept.count("1\nrow\n") == len(FILES)

    # The same commit without the mounts that hid a part of it.
    (tmp_path / "app/lib").mkdir()
    deploy("3", ["app/lib"], rest)
    inner = rest.replace('"./app:/app"', '"./app:/app", /app/lib').replace("/etc/config}", "/app/flag}")
    inner = inner.replace("/app/flag}", "/app/flag}, {source: own, target: /app/lock}")
    run("touch app/lock")
    for text in (inner, rest):
        deploy("4", ["app/lib"], text)
    assert run("cat app/lib/main app/lock; test ! -e app/flag") == "4"

    # A commit changes the link that is the working directory.
    for folder in ("conf", "lib"):
        (tmp_path / "app/current").unlink(missing_ok=True)
        (tmp_path / "app/current").symlink_to(folder)
        deploy("5", ["app/lib"], "    working_dir: /app/current\n" + rest)
        assert run("readlink /proc/1/cwd") == f"/app/{folder}"

    # An unwritten VOLUME follows its image. A written one stays as it is, and so do an entrypoint's owner and mode.
    once = "mkdir /c/once /d/once && chown 7 /c && chmod 777 /d"
    for tag, lines in {
        "2": "RUN mkdir -p /a/old /b/old /c /d",
        "3": "RUN mkdir -p /a/new /b/new /c /d && chown 1000 /a /b",
    }.items():
        (tmp_path / "Dockerfile").write_text(f"FROM busybox\n{lines}\nVOLUME /a /b /c /d\n")
        m1.flota("image", "build", "--network", "none", "-t", f"web:{tag}", str(tmp_path))
        m1.flota("service", "update", "--image", f"web:{tag}", "shop_web")
        m1.flota("exec", "--user", "0", "shop_web", "sh", "-c", f"echo row >/b/rows; {once}; :")
    assert run("stat -c %u a b c; stat -c %a d; ls -d [ab]/new") == "1000 0 7 777 a/new"
