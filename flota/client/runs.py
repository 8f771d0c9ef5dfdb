"""Runs of scheduled jobs: wait for one, find its tasks."""

from flota.client.errors import ClientError
from flota.client.session import Session
from flota.client.watch import Selector, View, watch_until
from flota.specs.task_states import ORCHESTRATED, of_kinds
from flota.v1.control_pb2 import ListFilters, ListTasksRequest
from flota.v1.objects_pb2 import Service, Task
from flota.v1.schedules_pb2 import JobRun


async def wait_for_run(session: Session, service: Service) -> JobRun:
    """The result of the service's active run, also across a change of leader. Raises ClientError if it is removed."""
    iteration, name = service.schedule_status.active.iteration, service.spec.annotations.name
    result = JobRun()

    def has_ended(view: View) -> bool:
        if service.id not in view.services:
            raise ClientError(f"service {name} was removed")
        status = view.services[service.id].schedule_status
        if status.active.iteration == iteration:
            return False
        ended = next((run for run in status.history if run.iteration == iteration), None)
        if ended is None:
            raise ClientError(f"the run is not in the history of service {name} any longer")
        result.CopyFrom(ended)
        return True

    await watch_until(session, [Selector(kind="service", ids=[service.id])], has_ended)
    return result


async def tasks_of_run(session: Session, service_id: str, run: JobRun) -> list[Task]:
    """Return the run's tasks that are still in the task history."""
    listed = await session.control.ListTasks(ListTasksRequest(filters=ListFilters(service_ids=[service_id])))
    tasks = of_kinds(listed.tasks, ORCHESTRATED)
    return [task for task in tasks if run.HasField("started_at") and task.job_iteration.index == run.iteration]
