"""The settings of services, mounts and the swarm. One row defines a setting; CONTRIBUTING.md says how to add one.

Flags, Compose keys and their schema, `stack export`, `inspect --pretty` and the places of errors in Compose files are
derived from the rows. Feature level and access class are options of the field in its .proto file.

Only values.py imports protobuf, so that `--help` starts quickly.
"""
