"""Batching of virtual IP rule reloads while tasks become ready. Pure."""

from flota.overlay.load_balancing.reload_pacing import LONGEST, QUIET, QUIET_AGAIN, Growth, may_wait

VIRTUAL = "10.0.1.2"


def behind(count: int) -> dict[str, tuple[str, ...]]:
    return {VIRTUAL: tuple(f"10.0.1.{number}" for number in range(3, 3 + count))}


def loads_during(seconds: float, step: float) -> int:
    """Count the reloads while a task becomes ready every `step` seconds, including the final reload."""
    growth, count, now, loaded, loads = Growth(), int(seconds / step), 0.0, 1, 0
    for number in range(count + int(2 * QUIET_AGAIN / step) + 1):
        ready = 2 + min(number, count)
        growth.note(behind(ready), now)
        if not growth.goes_on and loaded < ready:
            loaded, loads = ready, loads + 1
        now += step
    assert loaded == 2 + count
    return loads


def test_a_burst_of_replicas_is_batched_up_to_a_maximum_delay() -> None:
    assert loads_during(0.8 * LONGEST, 0.02) == 1
    assert loads_during(2.5 * LONGEST, 0.02) == 3, "the first of them do not wait for the last"


def test_a_single_new_task_is_delayed_only_briefly() -> None:
    growth = Growth()
    growth.note(behind(3), 0.0)
    assert growth.goes_on
    growth.note(behind(3), QUIET)
    assert not growth.goes_on


def test_removed_backends_first_backends_and_new_services_are_not_deferred() -> None:
    assert may_wait(behind(3), behind(4))
    assert not may_wait(behind(3), behind(2))
    assert not may_wait({VIRTUAL: ()}, behind(1)), "the first one is waited for"
    assert not may_wait({}, behind(1)), "so is a new service"
    assert may_wait(behind(3), {}), "most of its tasks end before they forget its address"


def test_each_task_is_checked_after_a_change_that_is_urgent_for_some() -> None:
    growth = Growth()
    growth.note(behind(3), 0.0)
    assert growth.goes_on
    assert not growth.is_all
    growth.note(behind(4), 0.1)
    assert growth.is_all
    growth.note(behind(2), 0.15)
    assert growth.goes_on, "those that were withdrawn already wait for more to come"
    assert not growth.is_all
    growth.note(behind(2), 0.2 + QUIET)
    assert growth.goes_on, "of many tasks more may come"
    growth.note(behind(2), 0.2 + QUIET_AGAIN)
    assert not growth.goes_on


def test_the_reload_for_a_removed_service_is_deferred() -> None:
    growth = Growth()
    growth.note(behind(3), 0.0)
    growth.note(behind(3), 1.0)
    growth.note({}, 3.0)
    growth.note({}, 3.0 + QUIET)
    assert growth.is_all
    growth.note({}, 3.0 + LONGEST)
    assert not growth.goes_on
