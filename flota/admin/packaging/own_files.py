"""Lets a command of the Debian package go on after its own files are deleted, Python's standard library included.

A removal of the package deletes them, and an upgrade replaces them.
"""

from flota.base.lazy_imports import resolve_lazy_imports
from flota.integrations.package_files import running_version


def load_before_deletion() -> None:
    """Import now what this command would import later, if the package provides it."""
    if running_version():
        resolve_lazy_imports()
