"""Logs outlive their tasks, their service and a reboot of their node."""

from collections.abc import Callable

from flota.lab import Lab
from tests.cluster.waiting import wait_until

UPDATES = 4


def test_each_line_is_archived_once_across_updates_removal_and_a_reboot(make_lab: Callable[..., Lab]) -> None:
    lab = make_lab(managers=1, workers=1)
    m1, w1 = lab.nodes["m1"], lab.nodes["w1"]
    m1.flota("swarm", "update", "--task-history-limit", "1", "--log-retention", "2d", "--log-space", "10m")
    flags = "--constraint=node.role==worker", "--stop-grace-period=0s", "--label=com.docker.stack.namespace=shop"
    script = "echo line $N; echo noise; exec sleep 1d"
    m1.flota("service", "create", "-d", "--name=shop_web", "--env=N=0", *flags, "busybox", "sh", "-c", script)
    lines = [f"line {number}" for number in range(UPDATES + 1)]

    def search(name: str = "shop") -> list[str]:
        return m1.flota("logs", "--raw", "--since", "2d", "--grep", "line", name, check=False).splitlines()

    for number in range(UPDATES + 1):
        if number:
            m1.flota("service", "update", "-d", "--update-monitor=0s", f"--env-add=N={number}", "shop_web")
        wait_until(lambda number=number: search() == lines[: number + 1], f"line {number}", step=0.3)
    assert search("shop_web.1") == lines
    assert m1.flota("logs", "--raw", "shop_web.1").splitlines() == [lines[-1], "noise"]
    found = m1.flota("stack", "logs", "--raw", "-iE", "--grep", "^LINE [0]$", "--grep", "e 4", "-A", "1", "shop")
    assert found.splitlines() == ["line 0", "noise", "line 4", "noise"]
    m1.flota("service", "scale", "-d", "shop_web=0")
    wait_until(lambda: not list(w1.disk.glob("flota/tasks/*")), "all tasks are removed")
    assert search("shop_web") == search("shop_web.1") == lines
    m1.flota("service", "rm", "shop_web")

    lab.kill("w1")
    assert "Warning: node w1 " in m1.exec(["flota", "logs", "shop"], check=False).stderr
    assert "may remain on w1" in m1.exec(["flota", "logs", "--purge", "shop"], check=False).stderr
    lab.start("w1")
    wait_until(lambda: search() == lines, "the archive after the reboot", step=1)

    def as_user(name: str, role: str, *words: str) -> str:
        place = m1.disk / name
        m1.flota("user", "create", name, str(place), "--role", *role.split())
        argv = ["env", f"FLOTA_CERT_PATH={place}", "flota", "--host", f"tcp://{m1.address}", "logs", *words, "shop"]
        done = m1.exec(argv, check=False)
        return done.stdout + done.stderr

    assert as_user("ann", "viewer", "--grep", "line 0").startswith("shop_web.1.")
    assert as_user("eve", "operator --stack shop", "--grep", "line 0").startswith("shop_web.1.")
    assert "line 0" not in as_user("fay", "operator --stack bank")
    assert "needs the role operator" in as_user("bob", "viewer", "--purge")
    assert "may change only the stack bank" in as_user("cat", "operator --stack bank", "--purge")
    assert f"Deleted the archived logs of {len(lines)} tasks" in as_user("dan", "operator --stack shop", "--purge")
    assert not list(w1.disk.glob("flota/log-archive/*"))
    wait_until(lambda: "PurgeLogs" in m1.flota("audit"), "the audit record")
    w1.flota("swarm", "leave")
    wait_until(lambda: not (w1.disk / "flota/log-archive").exists(), "a node that has left keeps no archive")
