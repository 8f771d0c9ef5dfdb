"""The lab's former name, kept for other programs that import it: see `flota.lab`."""

from flota.lab import Lab, LabError, LabNode, NoSuchLab

__all__ = ["Lab", "LabError", "LabNode", "NoSuchLab"]
