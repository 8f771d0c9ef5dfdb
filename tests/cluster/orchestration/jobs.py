"""Jobs and their runs."""

from flota.v1.control_pb2 import GetServiceRequest

JOB = ("service", "create", "--mode", "replicated-job", "--restart-condition", "none")


def history(swarm, name, via="m1"):
    service = swarm.control(via).GetService(GetServiceRequest(service_id=name), timeout=60).service
    return list(service.schedule_status.history)
