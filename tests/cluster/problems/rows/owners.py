"""Rows for notifiers, users, and objects that run with a user's permissions."""

from tests.cluster.problems.frame import row
from tests.cluster.problems.rows.services import follow
from tests.cluster.waiting import wait_until

NIGHTLY = ("service", "create", "--mode", "replicated-job", "--schedule", "0 3 29 2 *")


def new_user(scene, name, role):
    """Create a user, and return a function that runs flota as that user."""
    scene.flota("user", "create", name, str(scene.folder / name), "--role", role)
    m1 = scene.nodes["m1"]
    flota = ["env", f"FLOTA_CERT_PATH={scene.folder / name}", "flota", "--host", f"tcp://{m1.address}"]
    return lambda *words: m1.exec([*flota, *words]).stdout


@row("owner-lost", "services", "of-eve", "the schedule of service of-eve does not run: user eve was removed")
def schedule_of_a_removed_user(scene):
    new_user(scene, "eve", "operator")(*NIGHTLY, "--name", "of-eve", "busybox", "true")
    removal = scene.nodes["m1"].exec(["flota", "user", "rm", "eve"])
    assert (removal.stdout, "schedule of service of-eve stops" in removal.stderr) == ("eve\n", True)
    yield


@row("owner-lost", "services", "of-ann", "the followed stack of-ann does not run: user ann is viewer")
def followed_stack_of_a_demoted_user(scene):
    follow(scene, "of-ann", 9431, flota=new_user(scene, "ann", "operator"))
    scene.flota("user", "update", "--role", "viewer", "ann")
    new_user(scene, "ben", "operator")
    assert scene.run_fix((yield), USER="ben") == "the followed stack of-ann now belongs to ben\n"

    # A removal with a transfer leaves no orphaned object. If the transfer is refused, the user is not removed.
    new_user(scene, "cid", "operator")
    refused = scene.nodes["m1"].exec(["flota", "user", "rm", "--transfer-to", "ann", "ben"], check=False)
    assert (refused.returncode, "cannot be transferred: user ann is viewer" in refused.stderr) == (1, True)
    removal = scene.nodes["m1"].exec(["flota", "user", "rm", "--transfer-to", "cid", "ben"])
    assert (removal.stdout, removal.stderr) == ("ben\n", "the followed stack of-ann now belongs to cid\n")


@row(
    "notifier-failing",
    "services",
    "nobody-listens",
    "heartbeat nobody-listens fails: the server cannot be reached",
    shows="cannot be reached",
)
def heartbeat_to_a_closed_port(scene):
    scene.flota("notify", "heartbeat", "--name", "nobody-listens", "http://127.0.0.1:1/ping")
    yield


@row("user-certificate-expires", "controllers", "dan", "the certificate of user dan ends", stage=1)
def certificate_issued_long_ago(scene):
    def set_clock(offset):
        def steps():
            return (scene.nodes["m1"].disk / "log").read_text().count("the clock has stepped")

        before = steps()
        scene.fault("m1", "clock").write_text(str(offset))
        wait_until(lambda: steps() > before, "the leader follows its clock", 120, step=0.2)

    # The shortest certificate lasts an hour.
    set_clock(-46 * 60)
    scene.flota("user", "create", "dan", str(scene.folder / "dan"), "--role", "viewer", "--expires", "1h")
    set_clock(0)
    problem = yield
    invitation = scene.paste(problem).stdout.strip()
    scene.run_fix(problem, NAME="swarm", INVITATION=invitation)
