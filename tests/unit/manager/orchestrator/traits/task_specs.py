"""Traits of a task spec. On a task, they describe that task. On a service, they describe it and all of its tasks."""

TRAITS = r"""
# Restarts and stops
no-restart: is never restarted
    restart.condition=CONDITION_NONE
restart-on-failure: is restarted only after a failure
    restart.condition=CONDITION_ON_FAILURE
max-<n>-restarts: is restarted at most <n> times
    restart.max_attempts=<n>
restart-window-<duration>: counts its restarts within <duration>
    restart.window=<duration>
grace-period-<duration>: gets <duration> to stop
    container.stop_grace_period=<duration>

# Mounts
volume: writes to the local volume `data`
    container.mounts={type:TYPE_VOLUME,source:'data'}
volume-per-slot: has a volume for each slot, as the members of a quorum do
    container.mounts={type:TYPE_VOLUME,source:'data{{.Task.Slot}}'}
nfs-volume: mounts `data` from an NFS server
    container.mounts={type:TYPE_VOLUME,source:'data',volume_driver:{options:{key:'type',value:'nfs'}}}
read-only-volume: mounts the volume `data` read-only
    container.mounts={type:TYPE_VOLUME,source:'data',read_only:true}
reads-replicated-volume: mounts the replicated volume `data` read-only
    container.mounts={type:TYPE_VOLUME,source:'data',read_only:true,volume_on_loss:ON_LOSS_WAIT}
reads-pinned-volume: mounts `data` read-only, and must run on that volume's node
    container.mounts={type:TYPE_VOLUME,source:'data',read_only:true,volume_node_affinity:true}
failover-volume: writes to `data`, which fails over to a copy and therefore needs a lease
    container.mounts={type:TYPE_VOLUME,source:'data',volume_on_loss:ON_LOSS_COPY}
tmpfs: mounts a tmpfs
    container.mounts={type:TYPE_TMPFS}
mounts-image-<name>: mounts the image `<name>`
    container.mounts={type:TYPE_IMAGE,source:'<name>'}
writable-image-mount: has an image mount that it may write to
    container.mounts.image_writable=true
pinned-mount: has a mount that keeps it on its volume's node
    container.mounts.volume_node_affinity=true

# The container
pre-start-step: has a pre_start step that runs once for the service
    container.pre_start={}
per-replica-step: has a pre_start step that every replica runs
    container.pre_start.per_replica=true
post-start-hook: has a post_start hook
    container.post_start={}
health-check: has a health check with a start period of 40s
    container.healthcheck={test:'CMD',start_period:{seconds:40}}
http-check: has an HTTP health check
    container.healthcheck.http='80'
logs-to-<name>: has the log driver <name>
    log_driver.name='<name>'
tcp-check: has a TCP health check
    container.healthcheck.tcp=80
pre-stop-hook: has a pre_stop hook
    container.pre_stop={}
step-with-image-<name>: has a pre_start step with the image `<name>`
    container.pre_start.image='<name>'
argument-<name>: passes the argument `<name>` to its program
    container.args='<name>'
old-credentials: has registry credentials that have since been changed
    container.registry_auth='old'
variant-1-for-<name>: knows that its image has the id 1 on <name>
    container.image_variants={image:'new',architecture:'<name>',id:'1'}
signals-config-change: gets a signal instead of a restart when a config changes
    container.on_config_change=CONFIG_CHANGE_SIGNAL

# References to other objects
missing-secret: uses a secret that has been removed
    container.secrets={secret_id:'removed'}
missing-config: uses a config that has been removed
    container.configs={config_id:'removed'}
missing-network: uses a network that has been removed
    networks={target:'removed'}

# Placement
needs-n<n>: is constrained to the node n<n>
    placement.constraints='node.id==n<n>'
needs-arm: runs only on arm64
    placement.platforms={architecture:'arm64'}
beside-db: must share a node with db
    placement.constraints='service.db==same-node'
avoids-db: must not share a node with db
    placement.constraints='service.db!=same-node'
beside-web: must share a node with the tasks of web
    placement.constraints='service.web==same-node'
avoids-web: must not share a node with a task of web
    placement.constraints='service.web!=same-node'
one-per-node: allows one replica on each node
    placement.max_replicas=1
reserves-cpu: reserves one CPU
    resources.reservations.nano_cpus=1000000000
reserves-1024-bytes: reserves 1024 bytes of memory
    resources.reservations.memory_bytes=1024
fixed-address: has a fixed IP address
    networks.addresses='10.0.0.9'
"""
