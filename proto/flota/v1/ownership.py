"""Labels that say which stack an object belongs to, and which other stacks may use it."""

STACK = "com.docker.stack.namespace"
# Names of stacks, separated by commas, or `*` for all. Only admins set it.
SHARED = "flota.shared-with"
