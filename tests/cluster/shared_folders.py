"""A folder of the machine that all nodes of a lab see."""

from pathlib import Path


def unbound_source(folder: Path) -> str:
    """Return a bind source for the folder that ties no task to its node.

    flota takes a local directory for one node's data, unless its name is a template of the node.
    """
    return f"{folder}{{{{if .Node.ID}}}}{{{{end}}}}"
