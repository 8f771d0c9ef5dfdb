"""The size limit of YAML. It is apart from yaml_depth.py, so that a manager need not import the parser."""

MAX_NODES = 60_000
