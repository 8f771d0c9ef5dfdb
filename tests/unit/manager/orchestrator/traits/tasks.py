"""Traits of tasks. Normally a task is up to date, has run in slot 1 on `n1` for 100s, and last reported 50s ago."""

TRAITS = r"""
# Slot, node and kind
slot<n>: is in slot <n>
    slot=<n>
on-n<n>: is on the node n<n>
    node_id='n<n>'
formerly-on-n<n>: replaces a task on n<n>
    former_node_id='n<n>'
release-command: runs the release command
    slot=2000000 desired_state=TASK_STATE_COMPLETE
canary: is a canary
    slot=3000001
one-off: was started by `flota run`
    slot=2100001 desired_state=TASK_STATE_COMPLETE
no-service: belongs to no service
    service_id=''
of-earlier-run: belongs to an earlier run of its job
    job_iteration.index=0
of-other-attempt: belongs to another attempt to pass the gate
    gate_attempt=9
without-node: names no node
    node_id=''
of-other-run: belongs to another run than its service's current one
    job_iteration.index=9
runs-service-steps: was chosen to run the pre_start steps that run once for the service
    runs_service_steps=true
measured: has its CPU use reported for autoscaling
    measured=true
debug-task: was started by `flota debug` for another task
    one_off.target_id='other'
holds-<n>-gpus: was assigned <n> of its node's GPUs
    assigned_generic={kind:'gpu',count:<n>}
holds-named-gpu: was assigned the GPU `a`
    assigned_generic={kind:'gpu',name:'a'}
of-removed-service: belongs to a service that has been removed
    service_id='removed'
network-attachment: attaches a standalone container to a network
    attachment_of='c'

# Version
old: has spec version 1 with the image `old`
    spec_version.index=1 spec.container.image='old'
older-spec-version: has spec version 1 but the current image, as after a change of scale
    spec_version.index=1
allows-only-<name>: was created with a network policy that admits only <name>
    allow_from='<name>'
store-index-<n>: was last written at index <n> of the store
    meta.version.index=<n>
third-image: has an image that is neither the current nor the previous one
    spec.container.image='bad'

# Before it runs
pending: has no node yet
    status.state=TASK_STATE_PENDING node_id=''
unschedulable: finds no node, with the error `full`
    status={state:TASK_STATE_PENDING,error:'full'} node_id=''
unmet-constraints: finds no node that meets its constraints
    status={state:TASK_STATE_PENDING,error:'unmet',causes:CAUSE_UNMET_CONSTRAINTS} node_id=''
too-large: finds no node with enough resources
    status={state:TASK_STATE_PENDING,error:'too\x20large',causes:CAUSE_INSUFFICIENT_RESOURCES} node_id=''
unschedulable-from-n1: finds no node, and replaces a task on n1
    status={state:TASK_STATE_PENDING,error:'full'} node_id='' former_node_id='n1'
needs-room-of-task: finds no node until `task` stops and frees its resources
    status={state:TASK_STATE_PENDING,error:'full'} node_id='' room_after='task'
preparing: is being prepared by its node
    status.state=TASK_STATE_PREPARING
held: is prepared, but may not start yet
    status.state=TASK_STATE_READY desired_state=TASK_STATE_READY
in-restart-delay: is prepared, and its restart delay ends in 5s
    status.state=TASK_STATE_READY desired_state=TASK_STATE_READY not_before=<in-5s>
starting: is starting
    status.state=TASK_STATE_STARTING
has-process: has a running process
    status.container.pid=7
fits-after-task: fits on the node of `task` once that has stopped
    room_after='task'
assigned: has a node, which has not begun to prepare it
    status.state=TASK_STATE_ASSIGNED
needs-room-of-other: finds no node until a task outside its slot stops
    status={state:TASK_STATE_PENDING,error:'full'} node_id='' room_after='other'

# Health and exit
unready: fails its health check, and gets no traffic
    status.unready=true
complete: has exited with status 0
    status.state=TASK_STATE_COMPLETE
exited-after-1s: exited with status 0 after one second
    status={state:TASK_STATE_COMPLETE,timestamp:<99s-ago>}
failed: has failed
    status.state=TASK_STATE_FAILED
rejected: was rejected by its node
    status.state=TASK_STATE_REJECTED
exit-code-<n>: has the exit code <n>
    status.container.exit_code=<n>
error-<name>: reports the error `<name>`
    status.error='<name>'
healthy: passes its health check
    status.container.healthy=true
was-unhealthy-after-1s: first failed its health check one second after its start
    unhealthy_at_on_node=<99s-ago>
message-<name>: reports the message `<name>`
    status.message='<name>'
node-out-of-memory: has an error that was caused by its node's lack of memory
    status.causes=CAUSE_OOM_ON_NODE

# Stops
told-to-stop: has the desired state SHUTDOWN
    desired_state=TASK_STATE_SHUTDOWN
removed: has the desired state REMOVE
    desired_state=TASK_STATE_REMOVE
stopped: was told to stop, and has stopped
    status.state=TASK_STATE_SHUTDOWN desired_state=TASK_STATE_SHUTDOWN
removed-from-n3: was removed while it ran on n3, and has stopped
    status.state=TASK_STATE_SHUTDOWN desired_state=TASK_STATE_REMOVE interrupted=true node_id='n3'
by-service-stop: was last changed by `service stop`
    decisions={by:'stop'}
evicted: must leave its node, for the reason `label`
    evicted='label'
interrupted: was told to stop before it had ended
    interrupted=true
stop-waits-for-<name>: has a planned stop that waits for <name>
    blocked_by='<name>'
told-to-stop-after-<duration>: was told to stop <duration> after its start
    desired_state=TASK_STATE_SHUTDOWN meta.updated_at=<100s-ago>+<duration>

# Lost nodes
lost: was lost with its machine, as in a reboot
    status={state:TASK_STATE_FAILED,lost:true}
presumed-lost: is presumed lost, because its node was unreachable
    desired_state=TASK_STATE_SHUTDOWN set_aside.desired_state=TASK_STATE_RUNNING
returned: was presumed lost, and its node has just confirmed its state
    desired_state=TASK_STATE_SHUTDOWN set_aside.desired_state=TASK_STATE_RUNNING set_aside.reported_at=<now>
confirmed: was just confirmed as running by its node
    confirmed_until=<now>
asked-to-confirm: awaits its node's confirmation that it still runs
    confirmation_asked_at={}
of-earlier-boot: last reported before its node rebooted
    status.boot_id='earlier'
confirmed-before-outage: was last confirmed by its node long before the latest outage
    set_aside.reported_at=<long-ago>
resumed-<time>: became the newest task of its slot again <time>
    resumed_at=<time>

# Restarts
crash-looping: follows three short runs in its slot, which used three restarts
    restarts={short_runs:3,attempts:3}
is-restart: restarts an earlier task, and its delay is over
    not_before={}
after-<n>-restarts: follows <n> restarts in its slot
    restarts.attempts=<n>
after-<n>-short-runs: follows <n> short runs in its slot
    restarts.short_runs=<n>
<n>-local-restarts: was restarted <n> times in place by its node
    status.container.local_restarts=<n>
slot-restarted-100s-ago: remembers a restart of its slot 100s ago
    restarts.recent=900
after-success: follows a task that exited with status 0
    restarts.after_success=true
after-<n>-early-losses: follows <n> tasks that were lost soon after their creation
    restarts.early_losses=<n>
has-restart-counters: has stored restart counters, which are zero
    restarts={}

# Replacements and moves
replaces-task: replaces `task`
    replaces='task'
must-keep-running: replaces a program that kept running, so any early exit is a failure
    replaces_running=true
standby: lets its predecessor run until it is prepared itself
    standby=true
on-trial: runs beside its predecessor, without traffic until it is stable
    on_trial=true
proven: has run for the whole monitor time of its update
    proven=true
prepared-move: is prepared to take over from `task`, which has to move
    status.state=TASK_STATE_READY desired_state=TASK_STATE_READY replaces='task' moves=true standby=true
moved: was created to move a task to another node
    moves=true
retries-move: restarts a moved task that ended within the monitor time
    failed_move=true
keeps-affinities: moves if it breaks an affinity
    keeps_affinities=true
off-standby: is no longer on standby
    standby=false
replaces-pruned-task: replaces a task that is no longer stored
    replaces='pruned'
replaces-other: replaces a task outside its slot
    replaces='other'

# Ports
listens-on-<n>: listens on port <n>, or did when it ended
    status.container.listening_ports=<n>
publishes-80: is of a version that publishes port 80
    target_ports={key:'tcp\x2080',value:80}
serves-80: publishes port 80, and listens on it
    target_ports={key:'tcp\x2080',value:80} status.container.listening_ports=80
slot-served-80: publishes port 80, which its slot has served before
    target_ports={key:'tcp\x2080',value:80} served_ports=80
host-port: publishes port 80 in host mode
    endpoint.ports={publish_mode:PUBLISH_MODE_HOST,published_port:80}
waits-for-ports: has a process, and is starting only because it has yet to open its ports
    status={state:TASK_STATE_STARTING,container:{awaits_ports:true,pid:7}}
ports-closed: reported 100s ago that none of the ports that its service served is open
    status.container.served_ports_closed=true status.applied_at=<100s-ago>
listen-timed-out: did not open its awaited ports in time
    status.container.listen_timed_out=true
predecessor-port-<n>: follows tasks that listened on port <n>
    predecessor_ports=<n>
must-listen: may not start before it listens on a published port that it awaits
    must_listen=true
awaits-<n>: was told to wait for port <n>
    awaited_ports=<n>
passive: is not expected to serve
    passive=true
routed-to-<n>: has a route to port <n>
    routed_ports=<n>

# Volumes
holds-lease: holds the lease of a volume
    holds_lease=true
sole-user-of-volume: is a one-off task that has the volume `data` to itself
    one_off.sole_volumes='data'
bind-sources-on-n<n>: found its bind sources only on n<n>
    bind_search.suitable_node_ids='n<n>'

# Times
just-started: was created 1s ago, and has been in its state since
    meta.created_at=<1s-ago> running_since=<1s-ago> status.applied_at=<1s-ago>
created-<time>: was created <time>
    meta.created_at=<time>
running-since-<time>: began to run <time>
    running_since=<time>
downloaded-<time>: reported progress of its image's download <time>
    download_advanced_at=<time>
reported-<time>: had its last status stored <time>
    status.applied_at=<time>
changed-<time>: was last written, for example told to stop, <time>
    meta.updated_at=<time>
unchanged-since-<time>: last reported and was last written <time>
    meta.updated_at=<time> status.applied_at=<time>
delay-ends-<time>: has a restart delay that ends <time>
    not_before=<time>
ended-at-its-start: ended at the moment of its start
    running_since_on_node=<50s-ago>
ran-over-15m: ended more than 15 minutes after its start
    running_since_on_node=<999s-ago>
first-exit-<time>: first exited <time>
    status.container.first_ended_at=<time>
created-as-update-began: was created exactly 200s ago, to the nanosecond
    meta.created_at=<200s-ago> meta.created_at.nanos=0
released-<time>: stopped waiting for another task <time>
    released_at=<time>
launched-30s-before-report: had its program launched 30s before its last report
    status.container.started_at=<80s-ago> status.timestamp=<50s-ago>
launched-<time>: had its program launched <time>
    status.container.started_at=<time>
ran-for-<duration>: ended <duration> after its start, by its node's clock
    status.timestamp=<100s-ago>+<duration>
"""
