"""Traits of the nodes `n1` and `n2`. Normally a node is ready and active, and has no resources to reserve."""

TRAITS = r"""
# Reachability
down: was last heard 10s ago, and has been down for 5s
    status={state:NODE_STATE_DOWN,since:<5s-ago>,silent_since:<10s-ago>}
left: has left the swarm
    status.state=NODE_STATE_DOWN
unknown: has not reported to the new leader yet
    status.state=NODE_STATE_UNKNOWN
restarting: restarts its daemon, and is due back in 200s
    status={state:NODE_STATE_DISCONNECTED,back_by:<in-200s>}
refused: is refused for its release
    status={state:NODE_STATE_DISCONNECTED,back_by:<in-200s>} description.engine.version="0.9.0"
since-<time>: entered its state <time>
    status.since=<time>
back-<time>: became ready again <time>
    status={state:NODE_STATE_READY,since:<time>}
flapping: was lost twice in a row, and last returned 10s ago
    status={losses:2,returned_at:<10s-ago>}
replaceable-<time>: may have its tasks replaced <time> at the earliest
    status.replace_after=<time>
settled: is no longer new to the rebalancer
    arrival_handled=true
new-address: has another address
    status.address='192.0.2.1'

# Maintenance
drained: is drained
    spec.availability=NODE_AVAILABILITY_DRAIN
paused: takes no new tasks
    spec.availability=NODE_AVAILABILITY_PAUSE
shutting-down: is shutting down
    description.shutting_down=true
rebooting: moves its tasks away for a reboot
    reboot.phase=PHASE_MOVING
rebooted: is back from a reboot, before which web had one ready task
    reboot={phase:PHASE_RETURNING,restores_spread:true,ready_before:{key:'web',value:1}}
reserved-for-db: is reserved for db
    spec.reserved_for='db'
drained-before-outage: is recorded as drained while it was still reachable
    status.drained_before=true
reboot-queued: waits for its turn to reboot
    reboot.phase=PHASE_QUEUED
wants-no-tasks-back: does not ask for its tasks after its reboot
    reboot.restores_spread=false

# Resources and abilities
has-8-cpus: has eight CPUs
    description.resources.nano_cpus=8000000000
has-data: has the volume `data`
    description.volumes={name:'data'}
enforces-policy: can enforce network policies
    description.enforces_policy=true
arm: has an arm64 processor
    description.platform.architecture='aarch64'
has-<n>-gpus: has <n> GPUs
    description.resources.generic={kind:'gpu',count:<n>}
has-<n>-bytes: has <n> bytes of memory
    description.resources.memory_bytes=<n>
manager: is a manager
    role=NODE_ROLE_MANAGER
has-volume-of-slot<n>: has the volume of slot <n>
    description.volumes.name='data<n>'
"""
