"""`stack rollback` goes only to a revision that has worked."""

import pytest

from tests.unit.cli.stacks import QUICK, deploy, write

pytestmark = pytest.mark.slow

FILE = """
services:
  web:
    <<: *quick
    image: {image}
    deploy:
      <<: *deploy
      update_config: {{monitor: {monitor}, failure_action: {action}}}
      rollback_config: *update
      placement: {{constraints: [node.hostname=={node}]}}
  worker: {{<<: *quick, image: "worker:{worker}"}}
"""


@pytest.fixture
def shop(working, flota, tmp_path):
    def run(image, *flags, node="m1", worker=1, monitor="10ms", action="pause"):
        text = QUICK + FILE.format(image=image, node=node, worker=worker, monitor=monitor, action=action)
        assert deploy(flota, write(tmp_path, text), *flags).status == 0

    return run


def until(daemon, condition):
    daemon.until(lambda: condition(daemon.cluster.service("shop_web")))


def until_ready(daemon):
    def is_ready(service):
        rollout = daemon.cluster.store.rollouts.get(service.id)
        return rollout is not None and rollout.spec_version == service.spec_version and rollout.ready == 1

    until(daemon, is_ready)


def target(flota, *flags):
    done = flota("stack", "rollback", "-d", *flags, "shop")
    assert done.status == 0, done.err
    source = flota("stack", "history", "--format", "{{.Source}}", "shop").lines[0]
    return int(source.removeprefix("rollback to ")), done.err


def test_a_detached_revision_that_never_ran_is_skipped_unless_it_is_named(shop, flota):
    shop("web:1")
    shop("web:2", "-d", node="none")
    shop("web:2", "-d", node="none", worker=2)
    shop("web:4")
    number, warnings = target(flota)
    assert number == 1
    assert all(f"revision {skipped} is skipped: shop_web" in warnings for skipped in (2, 3))
    assert target(flota, "--to", "2")[0] == 2


@pytest.mark.parametrize("monitor", ["10ms", "1h"])
def test_a_detached_revision_that_became_ready_counts(shop, working, flota, monitor):
    shop("web:1")
    shop("web:2", "-d", monitor=monitor)
    until_ready(working)
    shop("web:3")
    assert target(flota) == (2, "Note: service shop_web: the image goes back from web:3 to web:2\n")


def test_a_detached_revision_that_its_service_has_rolled_back_is_skipped(shop, working, flota):
    shop("web:1")
    shop("crash:2", "-d", monitor="60s", action="rollback")
    until(working, lambda service: service.update_status.state == service.update_status.STATE_ROLLBACK_COMPLETED)
    shop("web:3")
    assert target(flota)[0] == 1


def test_a_revision_that_was_repaired_by_hand_is_skipped(shop, flota):
    shop("web:1")
    shop("web:2", "-d", node="none")
    assert flota("service", "update", "--constraint-rm", "node.hostname==none", "shop_web").status == 0
    shop("web:3")
    assert target(flota)[0] == 1


@pytest.mark.parametrize("is_first", [True, False])
@pytest.mark.parametrize("change", ["scale -d shop_web=3", "scale -d shop_web=0", "stop -d shop_web"])
def test_a_detached_revision_that_worked_counts_after_scaling(shop, working, flota, is_first, change):
    if not is_first:
        shop("web:1")
    shop("web:2", "-d")
    until_ready(working)
    until(working, lambda service: working.cluster.store.rollouts.get(service.id).HasField("succeeded_at"))
    # No further replica finds a node.
    assert flota("node", "update", "--availability", "pause", "m1").status == 0
    assert flota("service", *change.split()).status == 0
    shop("web:3", "-d")
    number, warnings = target(flota)
    assert (number, "is skipped" in warnings) == (1 if is_first else 2, False)
    assert not any(
        revision.unproven_services for revision in working.cluster.store.stack_revisions if revision.number == number
    )


@pytest.mark.parametrize("change", ["scale -d shop_web=3", "scale -d shop_web=0", "stop -d shop_web"])
def test_scaling_or_stopping_does_not_prove_a_revision(shop, flota, change):
    shop("web:1")
    shop("web:2", "-d", node="none")
    assert flota("service", *change.split()).status == 0
    shop("web:3", "-d")
    assert target(flota)[0] == 1


def test_a_working_stack_does_not_go_back_to_a_first_revision_that_never_ran(shop, flota):
    shop("web:1", "-d", node="none")
    shop("web:2")
    done = flota("stack", "rollback", "shop")
    assert (done.status, "choose one with --to" in done.err) == (1, True)


def test_a_stack_that_has_never_worked_goes_back_one_revision(shop, flota):
    shop("web:1", "-d", node="none")
    shop("web:2", "-d", node="none")
    assert target(flota)[0] == 1
