"""The names of OCI runtimes that a user may ask for."""

# Docker's two names for its default runtime, and flota's. Each means the node's runtime.
DEFAULT_RUNTIMES = ("runc", "io.containerd.runc.v2", "crun")
