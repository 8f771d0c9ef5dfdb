"""The behaviour of the shared options that test_conventions.py requires."""

import asyncio
import json
from pathlib import Path

import pytest
from click.shell_completion import ShellComplete

from flota.cli.arguments.filters import Filters
from flota.cli.main import root
from flota.terminal.interrupts import WaitTimedOut, continue_in_background, wait_limit
from flota.terminal.output.tables import print_rows
from tests.unit.cli.conftest import Flota
from tests.unit.cli.daemon import Daemon

CREATE = ("service", "create", "-d", "--name")


def test_the_last_of_a_repeated_option_applies_with_a_warning(swarm: Daemon, flota: Flota) -> None:
    done = flota(*CREATE, "web", "-u", "1", "--user=2", "-e", "A=1", "-e", "B=2", "busybox", "-u", "3")
    assert (done.status, done.err) == (0, "Warning: --user is given 2 times; only the last one applies\n")
    assert swarm.cluster.service("web").spec.task.container.user == "2"
    assert "--init/--no-init is given 2 times" in flota("service", "update", "-d", "--init", "--no-init", "web").err
    assert "--quiet=false does not undo" in flota("service", "ls", "-q", "--quiet=false").err


def test_a_repeated_filter_never_widens_a_prune(swarm: Daemon, flota: Flota) -> None:
    filters = ("until=1000", "until=2000", "label=a=1", "label=a")
    flota("image", "prune", "--force", *(f"--filter={one}" for one in filters))
    assert (swarm.agent.pruned_images.until.seconds, dict(swarm.agent.pruned_images.labels)) == (1000, {"a": "1"})


@pytest.mark.parametrize(
    ("filters", "names"),
    [
        ("name=an", "ann"),
        ("name=ann name=ben", "ann ben"),
        ("stack=blog", "ann"),
        ("stack=sho", ""),
        ("state=OPEN", "ann"),
        ("stack=shop state=closed", "ben"),
    ],
)
def test_rows_are_filtered_by_their_fields(filters: str, names: str) -> None:
    rows = [
        {"Name": "ann", "Stacks": "shop, blog", "State": "open (HTTP)"},
        {"Name": "ben", "Stacks": "shop", "State": "closed"},
    ]
    assert [row["Name"] for row in Filters(filters.split(), ("name", "stack", "state")).rows(rows)] == names.split()


@pytest.mark.slow
def test_lists_reports_and_completions(working: Daemon, flota: Flota, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("shop", "blog"):
        flags = f"--label=com.docker.stack.namespace={name}", f"--route={name}.test", f"--env={name.upper()}=1"
        assert flota("service", "create", "--update-monitor=0s", "--name", name, *flags, "busybox").status == 0
    flota("service", "scale", "-q", "shop=2")
    flota("service", "update", "-d", "--label-add", "a=b", "shop")
    flota("notify", "add", "--name", "pager", "json://127.0.0.1:1/")

    def out(line: str) -> str:
        done = flota(*line.split())
        assert done.status == 0, done.err
        return done.out

    assert out("stack ls -q -f name=sh") == "shop\n"
    assert out("route ls -q -f service=blog") == "blog.test\n"
    assert out("service history -q -f revision=2 shop") == "2\n"
    assert (out("notify ls -q -f name=pa"), out("notify ls -q -f name=x")) == ("pager\n", "")

    def data(line: str):
        return json.loads(out(f"{line} --format json"))

    explained = data("service explain --nodes shop")
    assert [(task["Name"], task["State"]) for task in explained["Tasks"]] == [
        ("shop.1", "running"),
        ("shop.2", "running"),
    ]
    assert {node["Node"] for node in explained["Nodes"]} == {"m1", "w1"}
    assert {"key": "deploy.labels.a", "old": None, "new": "b"} in data("service diff shop")["changes"]
    assert data("route explain http://blog.test")["Service"] == "blog, port 80"
    assert data("node update --availability drain --dry-run w1")[0]["Tasks"][0]["Target"] == "m1"
    assert data("stack export blog")["services"]["blog"]["image"] == "busybox"
    assert out("service rebalance --dry-run --format json") == ""

    def completed(line: str) -> list[str]:
        return [one.value for one in ShellComplete(root, {}, "flota", "").get_completions(line.split(), "")]

    monkeypatch.setenv("FLOTA_COMPLETION_SECONDS", "60")
    assert completed("service update --env-rm") == ["BLOG", "SHOP"]
    assert completed("service update shop --env-rm") == ["SHOP"]
    assert completed("service diff blog") == ["1"]
    assert completed("user invite --stack") == ["blog", "shop"]
    assert completed("notify rm") == ["pager"]


def test_a_dry_run_checks_and_shows_an_update_and_stores_nothing(swarm: Daemon, flota: Flota) -> None:
    flota("network", "create", "back")
    flota(*CREATE, "other", "-p", "80:80", "busybox")
    flota(*CREATE, "web", "--replicas=2", "--network=back", "shop:1")
    flota("service", "update", "-d", "--image=shop:2", "web")
    stored = swarm.cluster.service("web")

    def dry_run(*flags: str):
        return flota("service", "update", "--dry-run", *flags, "web")

    done = dry_run("--image=shop:3")
    assert (done.status, done.lines) == (
        0,
        ["~ service web  (its 2 tasks are replaced)", "    ~ image: shop:2 → shop:3"],
    )
    assert "shop:2 → shop:1" in dry_run("--rollback").out
    assert "are replaced" in dry_run("--force").out
    assert json.loads(dry_run("--replicas=3", "--format=json").out)["restarts"] is False
    assert dry_run().out.startswith("No changes")
    refused = dry_run("--publish-add=80:80")
    assert (refused.status, refused.out, "other" in refused.err) == (1, "", True)
    assert swarm.cluster.service("web") == stored


def test_a_wait_ends_at_its_timeout_and_the_operation_goes_on(swarm: Daemon, flota: Flota) -> None:
    flota(*CREATE, "report", "--mode=replicated-job", "--schedule=@daily", "busybox")
    done = flota("service", "run", "-q", "--timeout", "50ms", "report")
    assert done.status == 1
    assert done.err.endswith("has not finished within 0.05 s; to check its progress: flota service runs report\n")
    assert swarm.cluster.service("report").schedule_status.HasField("active")


@pytest.mark.parametrize(("typed", "stored"), [("512MiB", "512m"), ("1.5G", "1536m"), ("10MB", "10MB")])
def test_a_log_size_is_stored_in_a_format_that_every_release_can_parse(
    swarm: Daemon, flota: Flota, tmp_path: Path, typed: str, stored: str
) -> None:
    flota(*CREATE, "web", "--log-opt", f"max-size={typed}", "busybox")
    file = tmp_path / "compose.yml"
    file.write_text(
        json.dumps({"services": {"web": {"image": "busybox", "logging": {"options": {"max-size": typed}}}}})
    )
    assert flota("stack", "deploy", "-d", "-c", str(file), "shop").status == 0
    for name in ("web", "shop_web"):
        assert swarm.cluster.service(name).spec.task.log_driver.options["max-size"] == stored


def test_quiet_leaves_out_rows_without_a_name(capsys) -> None:
    print_rows([], [{"Name": ""}, {"Name": "data"}], quiet=True, key="Name")
    assert capsys.readouterr().out == "data\n"


async def test_a_timeout_is_an_error_even_if_the_wait_handles_cancellation() -> None:
    async def wait() -> None:
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            continue_in_background("flota service ls")

    with pytest.raises(WaitTimedOut, match="the restart has not finished"):
        async with wait_limit(0.001, "the restart", "flota service ls"):
            await wait()


def test_an_early_stack_rm_timeout_reports_every_removal_as_unconfirmed(swarm: Daemon, flota: Flota) -> None:
    done = flota("stack", "rm", "--timeout", "1ns", "shop", "blog")
    assert done.status == 1
    assert all(f"flota: the removal of stack {name} was not confirmed" in done.err for name in ("shop", "blog"))


def test_a_restore_refuses_a_timeout_that_would_have_no_effect(swarm: Daemon, flota: Flota) -> None:
    done = flota("volume", "backup", "restore", "--timeout", "1m", "data", "new")
    assert done.status == 125
    assert "not the download" in done.err
