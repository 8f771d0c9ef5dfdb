"""Deploys, rolls back and removes stacks on the leader.

`planning` builds a plan and validates it in a trial transaction. `admission` stores the plan's changes as a run. `loop`
starts a `runner` for every unfinished run, including after a failover. `writes` applies each change through
`operations/`, and `applying` records it. `waits` watches services and tasks. `lock` and `history` maintain the deploy
lock and the revisions.

A deploy is a release (docs/reference/stack-releases.md). `order` sorts its changes, `members` records the changed
services, `verdict` evaluates them, `release` applies the state machine's events, and `rollback` restores the services.
"""
