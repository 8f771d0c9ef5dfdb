"""A node with --userns-remap: Docker's clients, and a service with a published port."""

from collections.abc import Callable
from pathlib import Path

import pytest

from flota.lab import Lab, LabNode
from flota.lab.busybox import write_archive
from tests.cluster.docker_api.transcripts import DEBIAN, Machines
from tests.cluster.mesh.web import HEALTH, PROGRAM, answers
from tests.cluster.waiting import wait_until

IDS = "containers:1000000:65536"


@pytest.mark.needs("docker")
def test_containers_and_services_work_with_userns_remap(make_lab: Callable[..., Lab], tmp_path: Path) -> None:
    ids = tmp_path / "ids"
    ids.write_text(f"{IDS}\n")
    places = f"mount --bind {ids} /etc/subuid && mount --bind {ids} /etc/subgid"
    daemon = f"{places} && exec flota daemon --state-dir=/run/state --userns-remap=containers"
    lab = make_lab(managers=1, workers=0, command=["/bin/sh", "-c", daemon])
    m1 = lab.nodes["m1"]
    wait_until(lambda: m1.exec(["flota", "info"], check=False).returncode == 0, "a daemon")
    m1.flota("swarm", "init")
    write_archive(tmp_path / "busybox.tar")
    m1.flota("image", "load", "-i", str(tmp_path / "busybox.tar"))
    m1.flota("service", "create", "--detach", "--name", "web", "-p", "8080:80", *HEALTH, *PROGRAM)
    machines = Machines(lab, DEBIAN, "flota/docker.sock", tmp_path)

    def run(words: str) -> list[str]:
        return machines.run("m1", f"docker run --rm {words}")

    mine = ["0 1000000 65536"]
    assert run("busybox cat /proc/self/uid_map") == mine
    assert run("-t busybox sh -c 'tty && id -u'") == ["/dev/pts/0", "0"]
    assert run("--userns host busybox cat /proc/self/uid_map") == ["0 0 4294967295"]
    processes = m1.exec(["readlink", "/proc/self/ns/pid"]).stdout.strip()
    assert run("--pid host --userns host busybox readlink /proc/self/ns/pid") == [processes]
    assert run("--shm-size 8m busybox df -k /dev/shm")[-1].split()[1] == "8192"
    assert run("-m 64m --pids-limit 50 --ulimit nofile=512:1024 --oom-score-adj 500 busybox sh -c 'ulimit -Hn'") == [
        "1024"
    ]
    assert run("--device /dev/null:/dev/other busybox sh -c 'echo x > /dev/other && ls /dev/other'") == ["/dev/other"]
    assert run("--read-only --tmpfs /tmp -u 1000 busybox sh -c 'echo x > /tmp/x; stat -c %u /tmp/x'") == ["1000"]
    assert run("--cap-add NET_ADMIN busybox sh -c 'ip link set lo down && echo mine'")[-1] == "mine"
    assert run("--init --sysctl net.ipv4.ip_forward=0 busybox cat /proc/sys/net/ipv4/ip_forward") == ["0"]
    # The container's root has no root privileges on the node's files.
    assert run("-v /etc/shadow:/x:ro busybox cat /x") == ["cat: can't open '/x': Permission denied"]
    machines.run("m1", "docker run -d --name long busybox sleep 1000")
    assert machines.run("m1", "docker exec long id -u") == ["0"]
    assert machines.run("m1", "docker cp long:/etc/hostname - | tar -tv | cut -d' ' -f2") == ["0/0"]
    wait_until(lambda: answers(m1.address), "web answers", 60)
    files_are_the_services_own(m1)


def files_are_the_services_own(m1: LabNode) -> None:
    """Check the file owners in a service with a secret, a config that is replaced at run time, and a mounted image."""
    for kind, name in (("secret", "key"), ("config", "page-1"), ("config", "page-2")):
        m1.exec(["flota", kind, "create", name, "-"], input=f"{name}\n")
    poll = "stat -c '%u %a %n'"
    program = f"""{poll} /run/secrets/key /page /tools/bin/busybox; cat /run/secrets/key /page
        until grep page-2 /page; do sleep 0.1; done; {poll} /page; sleep 999"""
    places = ("--secret", "source=key,mode=0400", "--config", "source=page-1,target=/page,uid=1000,mode=0440")
    places += ("--mount", "type=image,source=busybox:latest,target=/tools", "--on-config-change", "nothing")
    m1.flota("service", "create", "--detach=false", "--name", "files", *places, "busybox", "sh", "-c", program)
    other = ("--config-rm", "page-1", "--config-add", "source=page-2,target=/page,uid=1000,mode=0440")
    m1.flota("service", "update", "--detach=false", *other, "files")

    def said() -> list[str]:
        return m1.flota("service", "logs", "--raw", "files").splitlines()

    wait_until(lambda: len(said()) == 7, "it sees the new content", 60)
    seen = ["0 400 /run/secrets/key", "1000 440 /page", "0 755 /tools/bin/busybox", "key", "page-1"]
    assert said() == [*seen, "page-2", "1000 440 /page"]
    assert m1.flota("debug", "files", "--image", "busybox", "--", "cat", "/proc/1/root/run/secrets/key") == "key\n"
