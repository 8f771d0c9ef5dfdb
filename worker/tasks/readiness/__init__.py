"""Decides when a task is ready: by its health check (health.py), and by the ports it has opened (awaited_ports.py)."""

from flota.worker.tasks.readiness.monitor import ReadinessMonitor, check_of

__all__ = ["ReadinessMonitor", "check_of"]
