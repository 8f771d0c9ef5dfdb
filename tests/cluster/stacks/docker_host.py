"""A lab node on which a real Docker runs Compose projects beside flota."""

import io
import json
import os
import shutil
import signal
import subprocess
import tarfile
from collections.abc import Mapping, Sequence
from pathlib import Path

from flota.lab import Lab, machine
from tests.cluster.dockerd import chosen_programs, isolated_daemon_command
from tests.cluster.stacks.shell import run_line
from tests.cluster.waiting import wait_until
from tests.needs import TOOLS
from tests.storm import image

PSQL = "psql -U postgres -qAt"


def _write_database_image(path: Path) -> None:
    """Write an archive with only postgres:17, because Docker would unpack all of the guide's images."""
    with tarfile.open(image.archive("guide")) as images, tarfile.open(path, "w") as archive:
        entries = images.extractfile("manifest.json")
        assert entries is not None
        [entry] = (entry for entry in json.load(entries) if "postgres:17" in entry["RepoTags"])
        for name in (entry["Config"], *entry["Layers"]):
            archive.addfile(images.getmember(name), images.extractfile(name))
        manifest, member = json.dumps([entry]).encode(), tarfile.TarInfo("manifest.json")
        member.size = len(manifest)
        archive.addfile(member, io.BytesIO(manifest))


class DockerHost:
    """The node m1. Each project is a folder of `folder`."""

    def __init__(self, lab: Lab, folder: Path, *, with_database: bool = True) -> None:
        self.lab = lab
        self.node = lab.nodes["m1"]
        self.folder = folder
        (folder / "bin").mkdir()
        (folder / "bin/docker").symlink_to(TOOLS["docker"])
        # Any init serves for `init: true`.
        (folder / "bin/docker-init").symlink_to(shutil.which("catatonit") or "")
        (folder / "config/cli-plugins").mkdir(parents=True)
        (folder / "config/cli-plugins/docker-compose").symlink_to(TOOLS["compose-newest"])
        self._variables = {
            "PATH": f"{folder}/bin:{self.node.variables()['PATH']}",
            "DOCKER_CONFIG": f"{folder}/config",
            "DOCKER_HOST": "unix:///run/docker.sock",
        }
        self._start_docker()
        if with_database:
            _write_database_image(folder / "postgres.tar")
            self.sh("docker load -q -i postgres.tar && rm postgres.tar")

    def _start_docker(self) -> None:
        command = isolated_daemon_command(self.lab.name, chosen_programs())
        self.sh(f"setsid -f {command} </dev/null >>dockerd.log 2>&1")
        wait_until(lambda: self.run("docker version").returncode == 0, "Docker answers")

    def reboot(self) -> None:
        self.lab.kill("m1")
        self.lab.start("m1")
        self._start_docker()
        wait_until(lambda: "Ready" in self.node.flota("node", "ls", check=False), "flota is back")

    def run(
        self, line: str, project: str = "", timeout: float = 180, variables: Mapping[str, str] = {}
    ) -> subprocess.CompletedProcess[str]:
        """Run a shell line on the node, in a project's folder."""
        return run_line(self.node, line, self.folder / project, {**self._variables, **variables}, timeout=timeout)

    def sh(self, line: str, project: str = "", timeout: float = 180, variables: Mapping[str, str] = {}) -> str:
        """Run a shell line that must succeed, and return its output."""
        done = self.run(line, project, timeout, variables)
        assert done.returncode == 0, f"{line}: {done.stderr}{done.stdout}"
        return done.stdout.strip()

    def interrupt(self, line: str, project: str, after: Sequence[str], sent: int = signal.SIGKILL) -> str:
        """Send a signal to a command once it has printed lines with these beginnings, in order. Return its output."""
        argv = machine.entering(self.node.pid, ["sh", "-c", f"cd {self.folder / project} && exec {line}"])
        awaited = list(after)
        lines = []
        with subprocess.Popen(
            argv,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            env=self.node.variables() | self._variables,
            start_new_session=True,
        ) as process:
            assert process.stdout is not None
            for printed in process.stdout:
                lines.append(printed)
                if awaited and printed.startswith(awaited[0]):
                    del awaited[0]
                    if not awaited:
                        os.killpg(process.pid, sent)
        assert not awaited, f"the command did not print {awaited[0]!r}:\n{''.join(lines)}"
        return "".join(lines)
