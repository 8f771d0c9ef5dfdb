"""Fallbacks for daemons and managers of earlier releases.

`calls` handles methods that the other side lacks, `problems` and `routes` convert between current and earlier messages,
`rollouts` evaluates the rollouts that a leader does not store, and `deploy` (with `deploy_lock` and `removed_tasks`)
deploys a stack without the leader's help.
"""
