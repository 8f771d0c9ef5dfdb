"""The control API: the RPC handlers for people and tools (proto/flota/v1/control.proto).

`Control` (servicer.py) answers on the leader. Each kind of object has a module with its calls. Changes to services,
networks, secrets and configs are made by `flota.manager.operations`; `redaction` withholds what is confidential.
"""
