"""The control API: the RPC handlers for users and tools (proto/flota/v1/control.proto).

`Control` (servicer.py) runs on the leader. Each kind of object has its own module of RPCs. `flota.manager.operations`
changes services, networks, secrets and configs.
"""
