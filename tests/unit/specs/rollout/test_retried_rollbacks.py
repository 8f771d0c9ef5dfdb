"""A waiting command counts a completed rollback as its success only if a user has retried that rollback."""

from flota.manager.operations.updates import update_status
from flota.specs.rollout.updates import is_retried_rollback, is_rolling_back
from flota.v1.objects_pb2 import Service


def fail(service, now, *, roll_back=False):
    return update_status.failed(service, "at its deadline", "it hangs", "task", now, roll_back=roll_back)


def test_the_retry_of_an_update_is_no_retry_of_its_rollback():
    updating = update_status.begun(Service(previous_spec={}), "update in progress", 10)
    rolling_back = fail(update_status.resumed(fail(updating, 20), 30), 40, roll_back=True)
    assert is_rolling_back(rolling_back)
    assert not is_retried_rollback(rolling_back)
    assert is_retried_rollback(update_status.resumed(fail(rolling_back, 50), 60))
