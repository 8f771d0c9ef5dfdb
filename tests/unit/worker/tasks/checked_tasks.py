"""Tasks with health checks."""

from typing import Any

from flota.v1.types_pb2 import HealthConfig
from tests.unit.worker.node import task


def health(**values: Any) -> HealthConfig:
    config = HealthConfig(test=["CMD", "check"], retries=values.pop("retries", 0))
    for name, value in values.items():
        getattr(config, name).FromNanoseconds(int(value * 1e9))
    return config


def task_with(check: HealthConfig) -> Any:
    made = task()
    made.spec.container.healthcheck.CopyFrom(check)
    return made
