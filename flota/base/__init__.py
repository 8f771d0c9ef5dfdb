"""flota.base: general helpers that more than one process uses. They know nothing of services, tasks or nodes.

The modules here serve an event loop: background tasks, threads, waits, time and logging. The folders have the rest.
"""

import os

# Disable gRPC's fork handlers. They are for processes that keep using gRPC in the child
# (https://github.com/grpc/grpc/blob/master/doc/fork_support.md). flota forks only to run programs, and the handlers
# abort a few percent of those. gRPC reads the variable at import, and the daemon's children inherit it.
os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"
