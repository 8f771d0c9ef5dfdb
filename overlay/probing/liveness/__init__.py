"""Node-local liveness checks that choose backends when the managers' view is stale or the managers are unreachable."""
