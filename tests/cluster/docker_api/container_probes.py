"""Runs the services of container_probes.yml through Docker's API, and collects what their programs see.

    python -m tests.cluster.docker_api.container_probes     records container_answers.yml again, from a real dockerd

The probes leave out what flota does differently on purpose (docs/guides/migrate.md).
"""

import hashlib
import io
import json
import tarfile
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import docker
import yaml

from flota.lab.busybox import write_archive
from tests.cluster.docker_api.transcripts import HERE, real_docker
from tests.cluster.waiting import wait_until

ANSWERS = HERE / "container_answers.yml"
_PROBES = yaml.safe_load((HERE / "container_probes.yml").read_text())
# Its last line also makes it an /etc/passwd.
_SCRIPT = b"#!/bin/sh\necho script; exit\nguest:x:4321:4321::/home/guest:/bin/sh\n"
# What the images have besides busybox.
_FILES = {"etc/mtab": b"stale\n", "app/echo/file": b"", "app/.hidden": _SCRIPT}
_LINKS = {"dangling": "/absent/folder", "var/lock": "../run/lock", "etc/localtime": "../usr/share/zoneinfo/UTC"}
_SEPARATOR = "----"


def observe(api: Any, scratch: Path) -> dict[str, dict[str, list[str]]]:
    """Return the output of each question of each probe, and remove everything that was created for them."""
    assert not [answer for answer in api.load_image(_images(scratch)) if "error" in answer]
    config = api.create_config("probe", _SCRIPT)["ID"]
    services = {}
    try:
        for name, probe in _PROBES.items():
            task = {"ContainerSpec": _spec(name, probe, config), "RestartPolicy": {"Condition": "none"}}
            services[name] = api.create_service(task, name=f"probe-{name}")["ID"]
        return {name: _answers(api, service, _PROBES[name]) for name, service in services.items()}
    finally:
        for service in services.values():
            api.remove_service(service)
        api.remove_config(config)
        wait_until(lambda: not api.containers(all=True, filters={"name": "probe-"}), "no containers of probes")
        for name in _PROBES:
            api.remove_image(_image_name(name), force=True)


def _image_name(name: str) -> str:
    return f"localhost:1/probe:{name}"


def _spec(name: str, probe: Mapping[str, Any], config: str) -> dict[str, Any]:
    files = ({"Name": target, "UID": "0", "GID": "0", "Mode": 0o555} for target in probe.get("configs", ()))
    configs = [{"ConfigID": config, "ConfigName": "probe", "File": file} for file in files]
    spec = {"Image": _image_name(name), "Configs": configs, **probe.get("spec", {})}
    if "shell" in probe:
        spec["Args"] = ["sh", "-c", "exec 2>&1\n" + f"\necho {_SEPARATOR}\n".join(probe["shell"]) + "\ntrue"]
    return spec


def _answers(api: Any, service: str, probe: Mapping[str, Any]) -> dict[str, list[str]]:
    wanted = "running" if "exec" in probe else "complete"

    def settled() -> list[Any]:
        statuses = (task["Status"] for task in api.tasks({"service": service}))
        return [status for status in statuses if status["State"] in (wanted, "failed", "rejected")]

    [status] = wait_until(settled, f"a {wanted} task of {probe}")
    if status["State"] != wanted:
        return {"error": [status["Err"]]}
    if "exec" in probe:
        container = status["ContainerStatus"]["ContainerID"]
        commands = {line: api.exec_create(container, ["sh", "-c", line], user=user) for user, line in probe["exec"]}
        return {line: api.exec_start(command).decode().splitlines() for line, command in commands.items()}
    outputs = b"".join(api.service_logs(service, stdout=True, stderr=True)).decode().split(f"{_SEPARATOR}\n")
    return dict(zip(probe.get("shell", ["output"]), map(str.splitlines, outputs), strict=True))


def _images(scratch: Path) -> bytes:
    """Return an archive with one image for each probe. They share their layers."""
    write_archive(scratch / "base.tar")
    with tarfile.open(scratch / "base.tar") as archive:
        files = {member.name: archive.extractfile(member).read() for member in archive}
    [base] = json.loads(files["manifest.json"])
    document = json.loads(files[base["Config"]])
    files["top.tar"] = _tar(_FILES, _LINKS)
    document["rootfs"]["diff_ids"].append(f"sha256:{hashlib.sha256(files['top.tar']).hexdigest()}")
    manifest = []
    for name, probe in _PROBES.items():
        content = json.dumps(document | {"config": probe.get("image", {}), "comment": name}).encode()
        files[path := f"{hashlib.sha256(content).hexdigest()}.json"] = content
        manifest.append({"Config": path, "RepoTags": [_image_name(name)], "Layers": [*base["Layers"], "top.tar"]})
    return _tar(files | {"manifest.json": json.dumps(manifest).encode()}, {})


def _tar(files: Mapping[str, bytes], links: Mapping[str, str]) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(content), 0o755
            archive.addfile(entry, io.BytesIO(content))
        for name, target in links.items():
            entry = tarfile.TarInfo(name)
            entry.type, entry.linkname = tarfile.SYMTYPE, target
            archive.addfile(entry)
    return buffer.getvalue()


def _record() -> None:
    with tempfile.TemporaryDirectory() as scratch, real_docker(Path(scratch), 0) as machines:
        machines.run("m1", "docker swarm init --advertise-addr $M1")
        with docker.APIClient(base_url=machines.host("m1")) as api:
            table = yaml.safe_dump(observe(api, Path(scratch)), sort_keys=False, width=120)
            ANSWERS.write_text(f"# Recorded from Docker {api.version()['Version']} by container_probes.py.\n{table}")


if __name__ == "__main__":
    _record()
