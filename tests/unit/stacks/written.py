"""Write generated projects as Compose files."""

import io
from typing import Any

from ruamel.yaml import YAML

ENVIRONMENT = {"X": "x"}


def written(tree: Any) -> str:
    """Serialize a tree with a YAML writer other than flota's."""
    yaml = YAML(typ="safe", pure=True)
    out = io.StringIO()
    yaml.dump(tree, out)
    return out.getvalue()
