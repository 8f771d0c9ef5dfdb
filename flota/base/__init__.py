"""flota.base: what every process needs: background tasks, threads, logging, stored files, metrics."""

import os

# gRPC's handlers for fork() serve processes that go on using gRPC in the child
# (https://github.com/grpc/grpc/blob/master/doc/fork_support.md). Ours start programs, of which these handlers abort a
# few in a hundred. gRPC reads this when it is imported; the daemon's children inherit it.
os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"
