"""Stacks on the leader.

`planning` makes a plan and tries it on a trial transaction; `accepting` stores its changes as a run; `loop` starts a
`runner` for every unfinished run, also after a change of leader. `applying` records each change that `writes` makes
through `operations/`. `waits` follows services and tasks; `lock` and `history` keep the deploy lock and the revisions.

A deploy is a release (docs/reference/stack-releases.md). `order` sorts its changes, `members` records what it changed,
`verdict` judges that, `release` applies the state machine's events, and `rollback` restores the members.
"""
