"""Containers through an OCI runtime and conmon.

Each of these optimizations falls back to the ordinary method, as do those in `oci.py` and `cgroups.py`.

- SIGKILL goes to the first process through its pidfd, and the PID namespace ends with it. `crun kill` and `crun delete`
  are not needed.
- The user and the program are looked up in an image once for all replicas (`image_lookups.py`).
- Up to 16 containers are created at a time. A thread runs the same step for several of them, and returns the results
  together after at most 50 ms (`flota/base/threads.py`).
- A removal reads the node's mount table only if a directory of the bundle is not empty after unmounting.
"""
