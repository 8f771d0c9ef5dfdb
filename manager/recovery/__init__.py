"""The managers' part of `flota recover`. Cluster.recovery holds its plan and progress."""
