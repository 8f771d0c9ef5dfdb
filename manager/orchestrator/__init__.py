"""Decides which tasks should run. loop.py calls the rules for one service at a time, and commits their writes.

Each folder imports only those below it:

    modes/          which slots a service has: replicated, global, jobs, and one-off tasks
    rollout/        what a new version waits for: dependencies, release command and canary
    update/         which slot is replaced next, and whether the update completes, pauses or is rolled back
    moves/          drains, evictions and rebalancing
    supervision/    one task in each slot: restarts, replacements, the disruption budget and unreachable nodes
    readiness/      the ports on which a task has to listen to be ready
    model/          inputs and results of a decision, new tasks, and the state of an update
"""
