"""A whole cluster on one machine: each node is a daemon in separate network and mount namespaces."""

from flota.lab.errors import LabError, NoSuchLab
from flota.lab.lab import Lab, LabNode

__all__ = ["Lab", "LabError", "LabNode", "NoSuchLab"]
