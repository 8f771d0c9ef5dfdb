"""Runs of scheduled jobs: wait for one, find its tasks."""

from __future__ import annotations

from collections.abc import Callable

from flota.client.errors import ClientError
from flota.client.reconnect import until_true
from flota.client.session import Session
from flota.v1.control_pb2 import ListFilters, ListTasksRequest, WatchRequest
from flota.v1.objects_pb2 import Service, Task
from flota.v1.schedules_pb2 import JobRun
from flota.v1.store_pb2 import StoreAction


async def wait_for_run(session: Session, service: Service) -> JobRun:
    """The result of the service's active run, also across a change of leader. Raises ClientError if it is removed."""
    iteration, name = service.schedule_status.active.iteration, service.spec.annotations.name
    result = JobRun()

    async def follow(hear: Callable[[], None]) -> bool:
        selector = WatchRequest.Selector(kind="service", ids=[service.id])
        stream = session.control.Watch(WatchRequest(selectors=[selector], include_existing=True))
        seen = False
        try:
            async for message in stream:
                hear()
                seen = seen or message.object.HasField("service")
                if message.kind == StoreAction.KIND_REMOVE or not seen:
                    raise ClientError(f"service {name} was removed")
                status = message.object.service.schedule_status
                if not message.object.HasField("service") or status.active.iteration == iteration:
                    continue
                ended = next((run for run in status.history if run.iteration == iteration), None)
                if ended is None:
                    raise ClientError(f"the run is not in the history of service {name} any longer")
                result.CopyFrom(ended)
                return True
        finally:
            stream.cancel()
        return False

    await until_true(session, follow)
    return result


async def tasks_of_run(session: Session, service_id: str, run: JobRun) -> list[Task]:
    """Those that are still kept."""
    listed = await session.control.ListTasks(ListTasksRequest(filters=ListFilters(service_ids=[service_id])))
    return [task for task in listed.tasks if run.HasField("started_at") and task.job_iteration.index == run.iteration]
