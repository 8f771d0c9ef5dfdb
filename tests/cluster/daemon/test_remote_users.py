"""A remote user works through any manager, within the user's role, until the user is removed."""

from collections.abc import Callable
from pathlib import Path

import pytest

from flota.lab import Lab
from tests.cluster.waiting import wait_until

REFUSED = (("CreateService bound", "a bind mount"), ("RemoveNode m1", "removing a node"))


def test_every_manager_enforces_and_audits_a_users_role(make_lab: Callable[..., Lab], tmp_path: Path) -> None:
    lab = make_lab(managers=3, workers=1)
    m1, w1 = lab.nodes["m1"], lab.nodes["w1"]
    place = tmp_path / "ann"
    m1.flota("user", "create", "ann", str(place), "--role", "operator")

    def ask(manager: str, *argv: str) -> str:
        """Run a command as ann against one manager, and return stdout and stderr."""
        host = f"tcp://{lab.nodes[manager].address}"
        done = w1.exec(["env", f"FLOTA_CERT_PATH={place}", "flota", "--host", host, *argv], check=False)
        return done.stdout + done.stderr

    for manager in ("m1", "m2", "m3"):
        name = f"by-{manager}"
        created = ask(manager, "service", "create", "-d", "--name", name, "--replicas=0", "busybox", "true")
        assert name in ask(manager, "service", "ls", "--format", "{{.Name}}"), created
        bound = ask(
            manager, "service", "create", "--name=bound", "--mount=type=bind,src=/,dst=/host", "busybox", "true"
        )
        assert "user ann is operator: a bind mount needs the role admin" in bound
        assert "removing a node needs the role admin" in ask(manager, "node", "rm", "--force", "m1")

    def recorded() -> set[str]:
        lines = m1.flota("audit", "--user", "ann", "--format", "{{.Call}} {{.Subject}}: {{.Result}}").splitlines()
        return {line.partition("needs")[0] for line in lines}

    wanted = {f"CreateService by-{manager}: done" for manager in ("m1", "m2", "m3")}
    wanted |= {f"{call}: user ann is operator: {what} " for call, what in REFUSED}
    try:
        wait_until(lambda: wanted <= recorded(), "calls in the audit log", 20, 0.2)
    except AssertionError:
        pytest.fail(f"{wanted - recorded()} are not in the audit log, which has {recorded()}")
    m1.flota("user", "rm", "ann")
    for manager in ("m1", "m2", "m3"):
        wait_until(lambda one=manager: "user ann was removed" in ask(one, "service", "ls"), f"{manager} knows", 10)
