"""The settings of release commands, canaries and autoscaling. A flag and its key under `x-flota` have one name."""

from flota.specs.settings import Setting

SETTINGS = (
    Setting("release.command", "--release-command", "COMMAND",
        "Run this once with each new version, before any task gets it; empty = none."),
    Setting("release.timeout", "--release-timeout", "DURATION", "Time limit of the release command (5m)."),
    Setting("canary.steps", "--canary", "STEPS",
        "Try each new version on a share of the requests first: 10%:2m,50%:5m; a step without a time holds until "
        "`service promote`; empty = none."),
    Setting("canary.min_requests", "--canary-min-requests", "COUNT", "Requests that a canary's step needs (100)."),
    Setting("canary.too_few", "--canary-too-few", "pause|continue|rollback",
        "Action after a step with fewer requests (pause)."),
    Setting("canary.max_errors", "--canary-max-errors", "PERCENT",
        "Share of errors that a canary may have above the old version's (1%)."),
    Setting("canary.max_latency", "--canary-max-latency", "NUMBER",
        "Factor by which a canary may be slower than the old version (2; 0 = any)."),
    Setting("autoscale.min_replicas", "--replicas-min", "COUNT", "Fewest replicas when they follow the load (1)."),
    Setting("autoscale.max_replicas", "--replicas-max", "COUNT",
        "Let the replicas follow the load, up to this number; 0 = they do not."),
    Setting("autoscale.target_cpu", "--target-cpu", "PERCENT",
        "Mean CPU use to scale to, of the tasks' reservation or else their limit."),
    Setting("autoscale.target_requests", "--target-requests", "NUMBER",
        "Requests a second through the routes to scale to, for each replica."),
    Setting("autoscale.down_after", "--scale-down-after", "DURATION",
        "How long the load must be low before replicas are removed (5m)."),
)  # fmt: skip
