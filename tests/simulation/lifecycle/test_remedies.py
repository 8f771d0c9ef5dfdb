"""A printed remedy leaves no fewer replicas serving, unless its own line says that it stops tasks."""

import ast
import re
from pathlib import Path

import pytest

from tests.simulation.lifecycle.remedies import CHANGING_COMMAND, try_remedy

pytestmark = pytest.mark.slow

WEB = "create quick --publish --replicas=3"
ROUTED = "create quick --route --replicas=3"
RESUME, ROLLBACK, PROMOTE = (f"flota service {verb} web" for verb in ("resume", "rollback", "promote"))
FURTHER = "flota service rollback --to REVISION web"
ABORT_STACK, PROMOTE_STACK = "flota stack abort shop", "flota stack promote shop"


def update(flags):
    return f"flota service update {flags} web"


NONE, PORT_80 = update("--wait-for-ports none"), update("--wait-for-ports 80")

# For each history: the replicas that serve at its end, and after each of the remedies that flota then prints.
TABLE = {
    # A version that hangs looks like one that waits for a lock, or needs no port.
    f"{WEB}; update never-listens": (2, {RESUME: 2, ROLLBACK: 3, update("--update-parallelism 3"): 0, NONE: 0}),
    f"{WEB}; update never-listens &; sleep 20": (2, {ROLLBACK: 3, NONE: 0}),
    f"{WEB}; update never-listens &; sleep 140": (2, {ROLLBACK: 3, NONE: 0}),
    f"{WEB} --start-first; update never-listens": (
        3,
        {RESUME: 3, ROLLBACK: 3, update("--update-order stop-first --update-parallelism 3"): 0, NONE: 0},
    ),
    f"{WEB} --on-failure=rollback; update never-listens": (3, {"--update-parallelism 3": 3, NONE: 3}),
    f"{ROUTED} --canary; update never-listens": (3, {NONE: 3}),
    # A port that earlier tasks had too, such as for metrics, is no sign of a wrong port.
    "create metrics-and-lock --publish --start-first; update metrics-and-lock": (
        1,
        {RESUME: 1, ROLLBACK: 1, update("--update-order stop-first"): 1, NONE: 1},
    ),
    "create metrics-and-lock --publish --start-first --wait-for-ports=80,9100; update metrics-and-lock": (
        1,
        {RESUME: 1, ROLLBACK: 1, update("--update-order stop-first"): 1},
    ),
    "create needs-peer --publish --replicas=2; update quick; rollback": (
        1,
        {RESUME: 1, FURTHER: 1, update("--rollback-parallelism 2"): 2, NONE: 2},
    ),
    "create debug-port --publish --replicas=3; update quick &; sleep 20": (2, {ROLLBACK: 3, PORT_80: 3}),
    # A task that listens elsewhere gets neither `none` nor a higher parallelism.
    f"{WEB}; move-port 8000": (2, {RESUME: 2, ROLLBACK: 3}),
    f"{WEB}; move-port 8000; update wrong-port": (2, {RESUME: 2, ROLLBACK: 3}),
    f"{WEB} --health; move-port 8000 &; sleep 20": (2, {ROLLBACK: 3}),
    f"{WEB} --start-first; move-port 8000": (3, {RESUME: 3, ROLLBACK: 3}),
    f"{ROUTED} --wait-for-ports=80; move-port 8000": (2, {RESUME: 2, ROLLBACK: 3}),
    f"{WEB}; configure --image=quick --wait-for-ports=80,8092": (2, {RESUME: 2, ROLLBACK: 3}),
    f"{WEB}; configure --image=quick --wait-for-ports=8080": (2, {RESUME: 2, ROLLBACK: 3, PORT_80: 3}),
    f"{WEB}; configure --wait-for-ports=8080": (3, {PORT_80: 3}),
    f"{WEB}; apply --wait-for-ports=8092; update quick &; sleep 20": (2, {ROLLBACK: 3}),
    "create quick --replicas=3; move-port 8000 &; sleep 20": (2, {ROLLBACK: 3, update("--wait-for-ports 8000"): 0}),
    # Versions that end.
    f"{WEB}; update crashes": (2, {RESUME: 2, ROLLBACK: 3}),
    f"{WEB} --start-first; update crashes-late": (2, {RESUME: 1, ROLLBACK: 3}),
    f"{WEB}; update exits": (2, {RESUME: 2, ROLLBACK: 3, "--restart-condition none, with --update-monitor 0": 0}),
    f"{WEB} --restart=on-failure; update exits": (2, {RESUME: 2, ROLLBACK: 3, "--update-monitor 0": 0}),
    # Updates that wait for the user.
    f"{WEB}; update slow &; sleep 1; pause; sleep 20": (3, {RESUME: 3, ROLLBACK: 3}),
    f"{ROUTED} --canary; update quick &; sleep 20": (3, {PROMOTE: 3}),
    f"{ROUTED}; apply --canary=10%:1m; update quick": (3, {PROMOTE: 3, ROLLBACK: 3}),
    # Rollbacks.
    f"{WEB}; hang; update crashes": (2, {RESUME: 2, ROLLBACK: 2}),
    f"{WEB}; update slow; corrupt 1; update quick; rollback": (2, {RESUME: 2, FURTHER: 3}),
    f"{WEB}; update quick; scale 4; scale 5; rollback": (4, {"flota service rollback --to 1 web": 3}),
    f"{WEB}; update quick; scale 5; rollback": (3, {"flota service rollback --to 1 web": 3}),
    # Changes that wait for another replica, or for another member of their quorum.
    f"{WEB} --volume-per-slot; corrupt 1; sleep 5; scale 2 &; sleep 70": (2, {update("--update-parallelism 2"): 1}),
    f"{WEB} --volume-per-slot; update crashes; scale 2 &; sleep 20": (2, {RESUME: 2, ROLLBACK: 3}),
    f"{WEB}; apply --quorum=q; member quick; member stop; update quick &; sleep 200": (
        3,
        {"flota service start other": 3, ROLLBACK: 3},
    ),
    f"{WEB}; apply --quorum=q; member quick; update quick &; sleep 0.01; member crashes; sleep 20": (
        3,
        {"flota service resume other": 3, "flota service rollback other": 3},
    ),
    # Stacks.
    "deploy quick; deploy crashes": (2, {ABORT_STACK: 3, PROMOTE_STACK: 2}),
    "deploy quick; deploy quick --wait-for-ports=8080": (2, {ABORT_STACK: 3, PROMOTE_STACK: 2}),
}

# The modules that word what updates, rollbacks and deploys print.
SOURCES = (
    "flota/cli/commands/service_promote.py",
    "flota/cli/service/outcome.py",
    "flota/specs/rollout/*.py",
    "flota/specs/services/*.py",
    "flota/specs/stacks/stack_releases.py",
    "manager/controllers/stacks/*.py",
    "manager/operations/services/revisions.py",
    "manager/orchestrator/**/*.py",
    "manager/problems/rules/deploys.py",
    "manager/problems/rules/stalls.py",
)
# The texts with a command that no history of the table prints.
WITHOUT_ROW = {
    # These concern jobs, which have no replicas that serve.
    "Waiting until the running task of {} has ended; to end it now: flota task kill {}",
    "its job to end, for at most {} minutes (to go on: flota task kill {})",
    "flota service update --force {}",
    "; if it hangs: flota task kill {}",
    "flota service stop {}",
    # This only lets a suspended stack deploy commits again.
    "flota stack resume {}; ",
    # The user has asked to go back, and these name the command for that.
    "service {} has no unfinished update; to go back: flota service rollback {}",
    "service {} is already rolling back; for another version: flota service rollback --to N {}",
    "flota stack rollback {}",
}


@pytest.mark.parametrize(("script", "remedy"), [(script, remedy) for script in TABLE for remedy in TABLE[script][1]])
def test_a_remedy_stops_replicas_only_if_it_says_so(script, remedy):
    trial = try_remedy(script, remedy)
    before, after = trial.serving
    assert after >= before or trial.printed.warns_of_stops(remedy), trial.printed.text
    assert (before, after) == (TABLE[script][0], TABLE[script][1][remedy]), trial.record.timeline()


@pytest.mark.parametrize(
    ("script", "hint", "correction"),
    [
        (
            f"{WEB}; move-port 8000",
            "port 8000 instead of port 80: correct the program, or the target port of --publish)",
            update("--publish-rm 80 --publish-add 8080:8000"),
        ),
        (
            f"{WEB} --wait-for-ports=80; move-port 8000",
            "port 8000 instead of port 80: correct the program, or the target port of --publish and --wait-for-ports)",
            update("--publish-rm 80 --publish-add 8080:8000 --wait-for-ports 8000"),
        ),
        (f"{ROUTED}; move-port 8000", "or the port of --route)", update("--env-add PORT=80")),
        (f"{WEB}; configure --image=quick --wait-for-ports=8092", "port 80, but --wait-for-ports lists 8092", PORT_80),
        (f"{WEB}; configure --image=quick --wait-for-ports=8080", "published port 8080, but needs the target", PORT_80),
    ],
)
def test_the_correction_of_the_named_setting_completes_the_update(script, hint, correction):
    trial = try_remedy(script, correction)
    assert hint in trial.printed.text
    assert (trial.serving, trial.record.claims[-1].update_state) == ((2, 3), "completed"), trial.record.timeline()


@pytest.mark.parametrize(
    ("script", "setting"),
    [
        # A port that only the failed release has listed is not awaited.
        ("deploy quick --wait-for-ports=80; deploy crashes --wait-for-ports=80,9100", "80"),
        ("deploy quick; deploy crashes --wait-for-ports=80,9100", "80"),
        ("deploy quick; deploy crashes --wait-for-ports=9100", ""),
        # `none` is kept, and so is a value that was changed by itself.
        ("deploy quick --wait-for-ports=80; deploy crashes --wait-for-ports=none", "none"),
        ("deploy quick; deploy crashes; apply --wait-for-ports=80; sleep 20", "80"),
    ],
)
def test_an_aborted_release_keeps_only_the_listed_ports_that_the_restored_version_has(script, setting):
    trial = try_remedy(script, ABORT_STACK)
    assert (trial.serving[1], trial.record.claims[-1].update_state) == (3, "rollback_completed")
    assert trial.spec.wait_for_ports == setting


def texts_with_commands(path):
    """Yield each f-string that has a command which changes a service, with `{}` for its placeholders."""
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.JoinedStr):
            text = "".join(part.value if isinstance(part, ast.Constant) else "{}" for part in node.values)
            if re.search(CHANGING_COMMAND, text):
                yield text


def test_the_table_has_each_printed_remedy_and_reaches_each_command_in_the_source():
    printed = {script: try_remedy(script).printed for script in TABLE}
    for script, said in printed.items():
        assert said.remedies == TABLE[script][1].keys(), f"'{script}' prints:\n{said.text}"

    root = Path(__file__).parents[3]
    reached = "\n".join(said.text for said in printed.values())
    texts = {text for pattern in SOURCES for path in root.glob(pattern) for text in texts_with_commands(path)}
    unreached = {text for text in texts if not re.search(".*".join(map(re.escape, text.split("{}"))), reached)}
    assert unreached == WITHOUT_ROW, sorted(unreached ^ WITHOUT_ROW)
