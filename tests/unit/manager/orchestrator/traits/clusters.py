"""Traits of the `cluster`. Normally it has the newest feature level and default settings."""

TRAITS = r"""
# State
recovery-drill: was restored as a drill
    recovery.drill=true

# Settings
logs-to-<name>: has the default log driver <name>
    spec.default_log_driver.name='<name>'
lost-after-<duration>: replaces a task whose node is unreachable for <duration>
    spec.lost_after.duration=<duration>
never-lost: never replaces the tasks of an unreachable node
    spec.lost_after.never=true
volumes-wait-for-node: lets the writer of a volume wait for its unreachable node
    spec.volume_on_loss=ON_LOSS_WAIT
history-limit-<n>: keeps <n> tasks in each slot
    spec.orchestration.task_history_retention_limit=<n>
unlimited-history: keeps all tasks
    spec.orchestration.task_history_retention_limit=-1
rebalances-always: has the rebalance policy `always`
    spec.rebalance=REBALANCE_POLICY_ALWAYS
rebalance-off: has the rebalance policy `off`
    spec.rebalance=REBALANCE_POLICY_OFF
binpack: fills one node before it uses the next
    spec.strategy=PLACEMENT_STRATEGY_BINPACK
"""
