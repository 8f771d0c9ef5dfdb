"""Traits of the services `web` and `db`. Normally a service has one replica, the image `new` and spec version 2."""

TRAITS = r"""
# Mode and size
<n>-replicas: wants <n> replicas
    spec.replicated.replicas=<n>
global: is a global service
    spec.global={}
stopped: was stopped by the user
    spec.stopped=true
asleep: has scaled to zero for lack of requests
    asleep_since={}
sleeps-when-idle: scales to zero when it gets no requests
    spec.sleep_after={}
scales-by-cpu: is autoscaled by its CPU use
    spec.autoscale.target_cpu=50
in-stack: belongs to the stack `shop`
    spec.annotations.labels={key:'com.docker.stack.namespace',value:'shop'}
publishes-80: publishes port 80
    spec.endpoint.ports={target_port:80}
scales-up-to-<n>: is autoscaled to at most <n> replicas
    spec.autoscale.max_replicas=<n>
autoscaled-to-<n>: was last given <n> replicas by the autoscaler
    scale.replicas=<n>
allows-only-<name>: has a network policy that admits only <name>
    spec.allow_from='<name>'
route-without-host: has a route that names no host
    spec.routes={}
route-for-<name>: has a route for the host `<name>`
    spec.routes.host='<name>'
wildcard-route: has a route for the hosts `*.a`
    spec.routes.host='*.a'
has-image-limit: restricts which stacks' builds its image may come from
    image_limits.key='new'
publishes-in-host-mode: publishes a port in host mode
    spec.endpoint.ports.publish_mode=PUBLISH_MODE_HOST

# Jobs
job: is a job in its first run, and needs one completion
    spec.replicated_job.total_completions=1 job_status.iteration.index=1
<n>-completions: needs <n> completions
    spec.replicated_job.total_completions=<n>
global-job: is a global job in its first run
    spec.global_job={} job_status.iteration.index=1
scheduled: runs on a schedule
    schedule_status={}
run-active: has a scheduled run in progress
    schedule_status.active.iteration=1
run-finished: has a scheduled run in its history
    schedule_status.history={iteration:1,started_at:{}}
run-succeeded: runs on a schedule, and has succeeded before
    schedule_status.succeeded_at={}
max-concurrent-<n>: runs at most <n> of its tasks at a time
    spec.replicated_job.max_concurrent=<n>
earlier-run-in-history: has the run before the current one in its history
    schedule_status.history.started_at={}
run-began-as-old: began its active run at spec version 0, with the image `old`
    schedule_status.active_spec.task.container.image='old'

# Update settings
start-first: starts a new task before it stops the old one
    spec.update.order=ORDER_START_FIRST
parallelism-<n>: updates <n> at a time
    spec.update.parallelism=<n>
update-delay-<duration>: waits <duration> between the batches of an update
    spec.update.delay=<duration>
monitor-<duration>: monitors a new task for <duration>
    spec.update.monitor=<duration>
deadline-<duration>: fails an update after <duration> without progress
    spec.update.deadline=<duration>
continues-on-failure: continues an update that fails
    spec.update.failure_action=FAILURE_ACTION_CONTINUE
rolls-back-on-failure: rolls back an update that fails
    spec.update.failure_action=FAILURE_ACTION_ROLLBACK
half-may-fail: tolerates the failure of half of the slots in an update
    spec.update.max_failure_ratio=0.5
rollback-delay-<duration>: waits <duration> between the batches of a rollback
    spec.rollback.delay=<duration>
rollback-rolls-back: has the failure action `rollback` for its rollbacks
    spec.rollback.failure_action=FAILURE_ACTION_ROLLBACK
rollback-deadline-<duration>: fails a rollback after <duration> without progress
    spec.rollback.deadline=<duration>
declares-quorum: declares that its tasks are the members of a quorum
    spec.quorum='members'
largest-parallelism: has the largest parallelism that the field can hold
    spec.update.parallelism=18446744073709551615
rollback-start-first: starts a task before it stops the other one in a rollback
    spec.rollback.order=ORDER_START_FIRST

# The state of the update
updating: began an update 200s ago
    update_status={state:STATE_UPDATING,started_at:<200s-ago>}
updating-past-deadline: began an update 1000s ago, which exceeds the default deadline of 600s
    update_status.state=STATE_UPDATING
rolling-back: began a rollback 200s ago
    update_status={state:STATE_ROLLBACK_STARTED,started_at:<200s-ago>}
update-failed: has an update that was paused by a crash
    update_status={state:STATE_PAUSED,failure:'crash'}
update-paused: has an update that the user has paused
    update_status={state:STATE_PAUSED,paused_by_user:true}
update-completed: completed an update 10s ago
    update_status={state:STATE_COMPLETED,completed_at:<10s-ago>}
rolled-back: has completed a rollback after a crash
    update_status={state:STATE_ROLLBACK_COMPLETED,failure:'crash'}
rollback-paused: has a paused rollback
    update_status.state=STATE_ROLLBACK_PAUSED
completed-before: had already completed this update 300s ago
    update_status.completed_at=<300s-ago>
resumed-<time>: had its update resumed <time>
    update_status.resumed_at=<time>
retried-<time>: had its failed update resumed <time>
    update_status.retried_at=<time>
pull-failed-on-n1: could not pull the image of version 2 on n1, with the error `full`
    update_status.prefetch={spec_version:2,failed:{key:'n1',value:'full'}}
update-starts-<time>: has an update whose start time is <time>
    update_status.started_at=<time>
update-message-<name>: has the update message `<name>`
    update_status.message='<name>'
rolled-back-by-user: has completed a rollback that no failure caused
    update_status.state=STATE_ROLLBACK_COMPLETED
paused-by-dependency: has an update that a leader before 0.4.0 paused for an unmet dependency
    update_status={state:STATE_PAUSED,failure:'it\x20waited'}
task-missed-deadline: records that `task` missed the update's deadline
    update_status={cause:ROLLOUT_CAUSE_DEADLINE,failed_task_id:'task'}
prefetching: has no answer yet from the nodes that must pull the update's images
    update_status.prefetch.spec_version=2
prefetched-on-n1: records that n1 has pulled the update's images
    update_status.prefetch.fetched='n1'
update-blames-task: names `task` as the cause of its update's failure
    update_status.failed_task_id='task'

# Versions
version-<n>: has spec version <n>
    spec_version.index=<n>
has-previous-spec: has a version to roll back to
    previous_spec={}
previously-old: had the image `old` in its previous version
    previous_spec.task.container.image='old'
previous-unproven: has a previous version that never completed its update
    previous_standing=STANDING_UNPROVEN
previously-stopped: was stopped in its previous version
    previous_spec.stopped=true
previous-version-<n>: had spec version <n> before
    previous_spec_version.index=<n>
unproven: has a version that has never completed an update
    standing=STANDING_UNPROVEN
restored: has a version that its stack's rollback has restored
    restored=true
same-as-previous: had the same image in its previous version
    previous_spec.task.container.image='new'

# Gates. A gate holds an update back until the new version has passed its release command and its canary.
release-stage: has been at the stage of its release command for 400s
    gate={stage:STAGE_RELEASE,since:<400s-ago>} spec.release.command='migrate'
canary-stage: has been at a canary step for 400s, which takes 10% of the requests for 60s
    gate={stage:STAGE_CANARY,since:<400s-ago>} spec.canary.steps={percent:10,duration:{seconds:60}}
manual-canary: has been at a canary step for 400s, which lasts until the user promotes it
    gate={stage:STAGE_CANARY,since:<400s-ago>} spec.canary.steps={percent:10}
stage-began-<time>: entered the stage of its gate <time>
    gate.since=<time>
counting-since-<time>: began to count the canary's requests <time>
    gate.counted_since=<time>
at-release-barrier: waits at its gate for the release commands of its stack
    gate={stage:STAGE_WAITING,barrier:STAGE_RELEASE,since:{}}
gate-open: has passed its gate
    gate={}
gate-waiting: waits at its gate, though no barrier is left
    gate={stage:STAGE_WAITING,since:{}}
gate-attempt-<n>: is at attempt <n> to pass its gate
    gate.attempt=<n>
enters-release-stage: is at the release stage, which has no start time yet
    gate.stage=STAGE_RELEASE
other-version-unpassed: remembers that the version `other` has not passed its gate
    gate.unpassed='other'
barrier-after-canary: has to wait for the rest of its stack after its canary
    gate.barrier=STAGE_CANARY
<n>-steps-passed: has passed <n> steps of its canary
    gate.step=<n>
canary-gets-<n>-percent: sends <n>% of its requests to the canary
    gate.percent=<n>
<n>-canary-requests: has counted <n> requests to the canary
    gate.canary.requests=<n>
<n>-canary-errors: has counted <n> errors of the canary
    gate.canary.errors=<n>
<n>-baseline-errors: has counted <n> errors of the old version
    gate.baseline.errors=<n>
continues-on-few-requests: passes a canary step that had too few requests
    spec.canary.too_few=TOO_FEW_CONTINUE
has-release-barrier: has a barrier for its stack's release commands, which by itself closes no gate
    gate.barrier=STAGE_RELEASE
release-timeout-<duration>: gives its release command <duration>
    spec.release.timeout=<duration>
has-second-step: has a second canary step like the first
    spec.canary.steps={percent:10,duration:{seconds:60}}
at-100-percent-step: has reached a second canary step, which takes all requests
    spec.canary.steps.percent=100 gate.step=1
min-requests-<n>: needs <n> requests to judge a canary
    spec.canary.min_requests=<n>

# Dependencies
needs-db-started: depends on db having started
    spec.depends_on={service:'db',condition:CONDITION_STARTED}
needs-db-healthy: depends on db being healthy
    spec.depends_on={service:'db',condition:CONDITION_HEALTHY}
needs-db-completed: depends on the job db having completed
    spec.depends_on={service:'db',condition:CONDITION_COMPLETED}
waits-for-<name>: is recorded as waiting for <name>
    waits_for='<name>'
needs-removed-service: depends on a service that has been removed
    spec.depends_on.service='removed'
held-by-recovery: may not start tasks during a recovery, for the reason `data`
    recovery_hold.reason='data'

# Lost nodes and rebalancing
never-lost: never replaces the tasks of an unreachable node
    spec.lost_after.never=true
lost-after-<duration>: replaces a task whose node is unreachable for <duration>
    spec.lost_after.duration=<duration>
rebalance-requested: was asked to rebalance
    rebalance_asked={}
rebalances-always: has the rebalance policy `always`
    spec.rebalance=REBALANCE_POLICY_ALWAYS
rebalances-on-join: has the rebalance policy `on-join`
    spec.rebalance=REBALANCE_POLICY_ON_JOIN
"""
