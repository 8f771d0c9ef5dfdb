"""The settings of a service. `--help` and `inspect --pretty` show them in this order."""

from flota.specs.settings.row import Setting

_CREATE, _UPDATE = "service create", "service update"

_CONTAINER = (
    Setting("task.container.image", "--image", "IMAGE", "The image to run.", command=_UPDATE, custom_key="image"),
    Setting("task.container.args", "--args", "COMMAND", "Replace the command's arguments.", command=_UPDATE,
        key="command"),
    Setting("task.container.command", "--entrypoint", "COMMAND", "Replace the image's entrypoint.", key="entrypoint"),
    Setting("task.container.dir", "-w --workdir", "PATH", "Working directory.", key="working_dir",
        label="ContainerSpec/Dir"),
    Setting("task.container.hostname", "--hostname", "TEXT",
        "Hostname in the containers; templates such as {{.Task.Slot}} are filled in.", key="hostname",
        label="ContainerSpec/Hostname"),
    Setting("task.container.init", "--init", "",
        "Run an init process as PID 1 that forwards signals and reaps processes.", key="init", host_config="Init",
        label="ContainerSpec/Init"),
    Setting("task.container.user", "-u --user", "USER", "User to run as: UID[:GID] or names of the image.", key="user",
        label="ContainerSpec/User"),
    Setting("task.container.tty", "-t --tty", "", "Allocate a terminal in the container.", key="tty"),
    Setting("task.container.open_stdin", "-i --stdin", "", "Keep standard input open.", key="stdin_open"),
    Setting("task.container.read_only", "--read-only", "", "Mount the container's root file system read-only.",
        key="read_only", host_config="ReadonlyRootfs"),
    Setting("task.container.stop_signal", "--stop-signal", "SIGNAL", "Signal that stops the container.",
        key="stop_signal"),
    Setting("task.container.stop_grace_period", "--stop-grace-period", "DURATION",
        "Time between the stop signal and SIGKILL (10s).", key="stop_grace_period", default="10s"),
    Setting("task.container.on_config_change", "--on-config-change", "restart|signal|nothing",
        "When a config changes, replace the tasks, or change the file with or without SIGHUP (restart).",
        key="x-flota.on_config_change", label="On Config Change"),
    Setting("task.log_driver.name", "--log-driver", "NAME", "Log driver of the tasks.", key="logging.driver",
        label="Log Driver/Name"),
)  # fmt: skip

_RESOURCES = (
    Setting("task.resources.limits.nano_cpus", "--limit-cpu", "CPUS", "Limit for each container.",
        key="deploy.resources.limits.cpus"),
    Setting("task.resources.limits.memory_bytes", "--limit-memory", "SIZE", "Limit for each container.",
        key="deploy.resources.limits.memory"),
    Setting("task.resources.pids_limit", "--limit-pids", "INTEGER",
        "Maximum number of processes and threads (0 = no limit).", key="deploy.resources.limits.pids",
        syntax="process limit"),
    Setting("task.resources.reservations.nano_cpus", "--reserve-cpu", "CPUS", "Reserved for each task on its node.",
        key="deploy.resources.reservations.cpus"),
    Setting("task.resources.reservations.memory_bytes", "--reserve-memory", "SIZE",
        "Reserved for each task on its node.", key="deploy.resources.reservations.memory"),
    Setting("task.resources.reservations.generic", "--gpus", "all|COUNT",
        "GPUs reserved for each task on its node (0 = none).", custom_flag=True, custom_key="gpus"),
    Setting("task.resources.memory_swap_bytes", "--memory-swap", "SIZE", "Memory and swap together; -1 = no limit.",
        key="memswap_limit", syntax="size or unlimited"),
    Setting("task.resources.memory_swappiness", "--memory-swappiness", "INTEGER",
        "0 to 100; -1 = the kernel's default.", key="mem_swappiness", syntax="swappiness", allowed=(0, 100)),
    Setting("task.container.shm_size_bytes", "--shm-size", "SIZE",
        "Size of /dev/shm, the processes' shared memory (64m).", key="shm_size"),
    Setting("task.container.oom_score_adj", "--oom-score-adj", "INTEGER", "-1000 to 1000.", key="oom_score_adj",
        host_config="OomScoreAdj", syntax="signed", allowed=(-1000, 1000), title="OOM score adjustment"),
)  # fmt: skip

_SECURITY = (
    Setting("task.container.no_new_privileges", "--no-new-privileges", "",
        "Processes cannot gain privileges through setuid programs.", custom_key="security_opt"),
    Setting("task.container.privileged", "--privileged", "",
        "Give the containers all devices and capabilities of their node.", key="privileged", host_config="Privileged"),
    Setting("task.container.seccomp_unconfined", "--seccomp", "default|unconfined", "Seccomp profile (default).",
        custom_key="security_opt"),
    Setting("task.container.seccomp_profile", "--seccomp-profile", "FILE",
        "Your own seccomp profile, in Docker's format.", custom_key="security_opt"),
    Setting("task.container.apparmor", "--apparmor", "NAME",
        "AppArmor profile that is loaded on the nodes, or unconfined (flota-default).", custom_key="security_opt"),
    Setting("task.container.userns", "--userns", "host",
        "Use the node's user namespace, where the daemon has --userns-remap.", key="userns_mode",
        host_config="UsernsMode", title="user namespace"),
    Setting("task.container.pid", "--pid", "host", "Use the node's PID namespace, as monitoring agents need.",
        key="pid", host_config="PidMode", title="PID namespace"),
    Setting("task.container.ipc", "--ipc", "host", "Use the node's IPC namespace.", key="ipc",
        host_config="IpcMode", title="IPC namespace"),
    Setting("task.container.uts", "--uts", "host", "Use the node's UTS namespace.", key="uts", host_config="UTSMode",
        title="UTS namespace"),
)  # fmt: skip

_MODE = (
    Setting("annotations.name", "--name", "NAME", "Name of the service (default: generated).", command=_CREATE,
        custom_key="."),
    Setting("mode", "--mode", "MODE", "replicated (default), global, replicated-job or global-job.", command=_CREATE,
        custom_flag=True, custom_key="deploy.mode"),
    Setting("replicated.replicas", "--replicas", "INTEGER", "Number of tasks.", custom_flag=True,
        custom_key="deploy.replicas"),
    Setting("replicated_job", "--max-concurrent", "INTEGER", "Number of a job's tasks that run at the same time.",
        custom_flag=True, custom_key="deploy.replicas"),
    Setting("schedule.cron", "--schedule", "CRON",
        "Run a job at these times, such as '0 3 * * *' or @hourly, and not when it is deployed ('' = no schedule).",
        key="x-flota.schedule"),
    Setting("schedule.time_zone", "--time-zone", "ZONE", "Time zone of the schedule, such as Europe/Madrid (UTC).",
        key="x-flota.time_zone"),
    Setting("schedule.overlap", "--overlap", "skip|queue|replace",
        "Action for a scheduled run while the previous one is still running (skip).", key="x-flota.overlap"),
    Setting("schedule.time_limit", "--time-limit", "DURATION", "Time limit of a scheduled run (0 = none).",
        key="x-flota.time_limit", syntax="optional duration"),
    Setting("schedule.catch_up", "--catch-up", "DURATION", "How late a scheduled run may start after an outage (1h).",
        key="x-flota.catch_up"),
    Setting("muted", "--notify", "on|off", "Whether notifiers report the service's problems (on).",
        key="x-flota.notify", label="Notify"),
    Setting("allow_downtime", "--allow-downtime", "",
        "Allow maintenance reboots that interrupt a task tied to the node.",
        key="x-flota.allow_downtime", label="Allows Downtime"),
    Setting("quorum", "--quorum", "NAME",
        "Stop one task at a time among the stack's services with this quorum name, and place them apart ('' = none).",
        key="x-flota.quorum", label="Quorum"),
    Setting("stopped", help="Set by `service stop`.", key="x-flota.stopped", label="Stopped"),
    Setting("sleep_after", "--sleep-after", "DURATION",
        "Stop the tasks after this idle time; the next request starts them (never).",
        key="x-flota.sleep_after", syntax="duration or never", label="Sleeps After"),
)  # fmt: skip

_HEALTH = (
    Setting("task.restart.condition", "--restart-condition", "any|on-failure|none",
        "When to replace a task that has ended (any).", key="deploy.restart_policy.condition", default="any",
        label="RestartPolicy/Condition"),
    Setting("task.restart.delay", "--restart-delay", "DURATION", "Delay before a task is replaced (5s).",
        key="deploy.restart_policy.delay", default="5s", label="RestartPolicy/Delay"),
    Setting("task.restart.max_attempts", "--restart-max-attempts", "INTEGER",
        "Maximum number of restarts (0 = no limit).", key="deploy.restart_policy.max_attempts",
        label="RestartPolicy/Max attempts"),
    Setting("task.restart.window", "--restart-window", "DURATION",
        "Time window in which restarts are counted (0 = all).", key="deploy.restart_policy.window", default="0s",
        label="RestartPolicy/Window"),
    Setting("task.container.healthcheck.test", "--health-cmd", "COMMAND", "Command that checks the container's health.",
        custom_key="healthcheck.test", syntax="health command", label="Healthcheck/Test"),
    Setting("task.container.healthcheck.http", "--health-http", "PORT[/PATH]",
        "Check health with an HTTP request that the node makes; the statuses 200 to 399 pass.",
        key="x-flota.health_http", syntax="http target", label="Healthcheck/HTTP"),
    Setting("task.container.healthcheck.tcp", "--health-tcp", "PORT",
        "Check health with a TCP connection that the node makes.", key="x-flota.health_tcp", syntax="port or none",
        label="Healthcheck/TCP"),
    Setting("task.container.healthcheck.interval", "--health-interval", "DURATION", "Time between health checks (30s).",
        key="healthcheck.interval", label="Healthcheck/Interval"),
    Setting("task.container.healthcheck.timeout", "--health-timeout", "DURATION",
        "Time limit of one health check (30s).", key="healthcheck.timeout", label="Healthcheck/Timeout"),
    Setting("task.container.healthcheck.start_period", "--health-start-period", "DURATION",
        "Time after the start in which failures do not count.", key="healthcheck.start_period",
        label="Healthcheck/StartPeriod"),
    Setting("task.container.healthcheck.start_interval", "--health-start-interval", "DURATION",
        "Time between health checks in the start period (default: frequent until one succeeds).",
        key="healthcheck.start_interval",
        label="Healthcheck/StartInterval"),
    Setting("task.container.healthcheck.retries", "--health-retries", "INTEGER",
        "Consecutive failures after which the container is unhealthy (3).", key="healthcheck.retries",
        syntax="task count", label="Healthcheck/Retries"),
    Setting("task.container.healthcheck.action", "--health-action", "restart|unready",
        "restart: replace an unhealthy task; unready: keep it running without traffic (restart).",
        key="x-flota.health_action", label="Healthcheck/Action"),
    Setting("wait_for_ports", "--wait-for-ports", "auto|none|PORTS",
        "Ports on which a task must listen to be ready, such as 80,53/udp; auto: those of earlier tasks (auto).",
        key="x-flota.wait_for_ports", label="Waits For Ports"),
)  # fmt: skip


def _rollout(phase: str, words: str) -> tuple[Setting, ...]:
    key, section = f"deploy.{phase}_config", f"{phase.title()}Config"
    return (
        Setting(f"{phase}.parallelism", f"--{phase}-parallelism", "INTEGER",
            f"Tasks that {words} replaces at the same time (1; 0 = all).", key=f"{key}.parallelism",
            syntax="batch size", default="1", label=f"{section}/Parallelism"),
        Setting(f"{phase}.delay", f"--{phase}-delay", "DURATION", "Delay between groups of tasks (0s).",
            key=f"{key}.delay", default="0s", label=f"{section}/Delay"),
        Setting(f"{phase}.failure_action", f"--{phase}-failure-action", "pause|continue|rollback",
            f"Action when {words} fails (pause).",
            key=f"{key}.failure_action", default="pause", label=f"{section}/On failure"),
        Setting(f"{phase}.monitor", f"--{phase}-monitor", "DURATION",
            "How long a new task is watched for failure (5s).", key=f"{key}.monitor", default="5s",
            label=f"{section}/Monitoring Period"),
        Setting(f"{phase}.deadline", f"--{phase}-deadline", "DURATION",
            "Time in which a new task must find a node and start (10m plus the health start period; 0 = no limit).",
            key=f"x-flota.{phase}_deadline", label=f"{section}/Deadline"),
        Setting(f"{phase}.max_failure_ratio", f"--{phase}-max-failure-ratio", "FLOAT",
            f"Share of tasks that may fail before {words} does (0).", key=f"{key}.max_failure_ratio", default="0",
            label=f"{section}/Max failure ratio"),
        Setting(f"{phase}.order", f"--{phase}-order", "stop-first|start-first",
            "Stop the old task first, or start the new one first (stop-first).", key=f"{key}.order",
            default="stop-first", label=f"{section}/{phase.title()} order"),
    )  # fmt: skip


_RELEASES = (
    *_rollout("update", "an update"),
    *_rollout("rollback", "a rollback"),
    Setting("release.command", "--release-command", "COMMAND",
        "Command to run once per version, before any task is updated; empty = none.", key="x-flota.release_command",
        syntax="command line", clears_parent=True, label="Release Command"),
    Setting("release.timeout", "--release-timeout", "DURATION", "Time limit of the release command (5m).",
        key="x-flota.release_timeout", label="Release Timeout"),
    Setting("canary.steps", "--canary", "STEPS",
        "Try each new version on a share of the requests first: 10%:2m,50%:5m; a step without a time holds until "
        "`service promote`; empty = none.", key="x-flota.canary", clears_parent=True, label="Canary"),
    Setting("canary.min_requests", "--canary-min-requests", "COUNT", "Requests that a canary's step needs (100).",
        key="x-flota.canary_min_requests", label="Canary Min Requests"),
    Setting("canary.too_few", "--canary-too-few", "pause|continue|rollback",
        "Action after a step with fewer requests (pause).", key="x-flota.canary_too_few", label="Canary Too Few"),
    Setting("canary.max_errors", "--canary-max-errors", "PERCENT",
        "Share of errors that a canary may have above the old version's (1%).", key="x-flota.canary_max_errors",
        label="Canary Max Errors"),
    Setting("canary.max_latency", "--canary-max-latency", "NUMBER",
        "Factor by which a canary may be slower than the old version (2; 0 = any).", key="x-flota.canary_max_latency",
        label="Canary Max Latency"),
    Setting("autoscale.min_replicas", "--replicas-min", "COUNT", "Minimum number of replicas for autoscaling (1).",
        key="x-flota.replicas_min", label="Replicas Min"),
    Setting("autoscale.max_replicas", "--replicas-max", "COUNT",
        "Enable autoscaling up to this number of replicas; 0 = off.", key="x-flota.replicas_max",
        clears_parent=True, label="Replicas Max"),
    Setting("autoscale.target_cpu", "--target-cpu", "PERCENT",
        "Autoscaling target: mean CPU use, relative to the reservation or else the limit.", key="x-flota.target_cpu",
        label="Target CPU"),
    Setting("autoscale.target_requests", "--target-requests", "NUMBER",
        "Autoscaling target: routed requests per second for each replica.", key="x-flota.target_requests",
        label="Target Requests"),
    Setting("autoscale.down_after", "--scale-down-after", "DURATION",
        "How long the load must be low before replicas are removed (5m).", key="x-flota.scale_down_after",
        label="Scale Down After"),
    # Listed before --follow-image, so that --follow-image=false takes precedence.
    Setting("follow_image.every", "--follow-image-every", "DURATION",
        "Time between polls of the tag; it implies --follow-image (5m).", key="x-flota.follow_image_every"),
    Setting("follow_image", "--follow-image", "", "Update the service when its image's tag gets a new digest.",
        key="x-flota.follow_image", label="Follows Image"),
)  # fmt: skip

_PLACEMENT = (
    Setting("task.placement.max_replicas", "--replicas-max-per-node", "INTEGER",
        "Maximum number of tasks per node (0 = the default, 500).", key="deploy.placement.max_replicas_per_node",
        syntax="task count", label="Placement/Max Replicas Per Node"),
    Setting("task.placement.strategy", "--strategy", "spread|binpack",
        "Prefer the emptiest or the fullest nodes (default: the swarm's setting).", key="x-flota.strategy",
        label="Placement/Strategy"),
    Setting("lost_after", "--lost-after", "DURATION|never",
        "How long a node is unreachable before its tasks are replaced (default: the swarm's setting).",
        key="x-flota.lost_after", label="Lost After"),
    Setting("rebalance", "--rebalance", "off|on-join|always",
        "When to move running tasks to emptier nodes (default: the swarm's setting).", key="x-flota.rebalance",
        label="Rebalance"),
)  # fmt: skip

_TRAFFIC = (
    Setting("endpoint.mode", "--endpoint-mode", "vip|dnsrr",
        "Resolve the service's name to one virtual address or to all tasks' (vip).", key="deploy.endpoint_mode"),
    Setting("balance", "--balance", "in-turn|sticky|same-node",
        "Send connections to tasks in turn, each client to the same task, or to tasks on the client's node (in-turn).",
        key="x-flota.balance", label="Balance"),
    Setting("routes.port", "--port", "INTEGER", "Container port of routes that do not name one (80).",
        custom_flag=True, custom_key="x-flota.routes"),
    Setting("routes.access_log", "--access-log", "", "Log requests through routes, for `service logs --access`.",
        custom_flag=True, custom_key="x-flota.routes"),
    Setting("routes.maintenance", "--maintenance", "", "Answer requests through routes with status 503.",
        command=_UPDATE, custom_flag=True, custom_key="x-flota.routes"),
)  # fmt: skip


def _entries(field: str, flag: str, value: str, help: str, key: str, host_config: str = "") -> Setting:
    """Define a list setting with structured entries.

    cli/service/lists.py applies its flag, and stacks/translation/ translates its Compose key.
    """
    return Setting(field, flag, value, help, host_config=host_config, repeated=True, custom_flag=True, custom_key=key)


_LISTS = (
    _entries("annotations.labels", "-l --label", "KEY=VALUE", "Label of the service.", "deploy.labels"),
    _entries("task.container.labels", "--container-label", "KEY=VALUE", "Label of the containers.", "labels"),
    _entries("task.container.env", "-e --env", "KEY=VALUE",
        "Environment variable; KEY alone takes its value from this shell.", "environment"),
    _entries("backups", "--backup", "PLAN",
        "Back up a volume: to=TARGET,schedule=CRON,keep-daily=N,verify=CRON,path=PATH, …; named by TARGET[:PATH].",
        "x-flota.backups"),
    _entries("task.placement.constraints", "--constraint", "EXPRESSION",
        "node.role==manager, node.labels.disk!=hdd, service.NAME==same-node|other-node, …",
        "deploy.placement.constraints"),
    _entries("depends_on", "--depends-on", "SERVICE[:CONDITION]",
        "Wait for a service to be started, healthy (default) or completed.", "depends_on"),
    _entries("task.placement.preferences", "--placement-pref", "spread=KEY", "Spread tasks over the values of a label.",
        "deploy.placement.preferences"),
    _entries("task.networks", "--network", "NETWORK", "NAME, or name=NAME,alias=ALIAS.", "networks"),
    _entries("endpoint.ports", "-p --publish", "PORT",
        "PUBLISHED:TARGET[/udp], or published=,target=,protocol=,mode=ingress|host,host-ip=,interface=,"
        "proxy-protocol=v1|v2,allow=CIDR.", "ports"),
    Setting("allow_from", "--allow-from", "SENDER[:PORT]",
        "Accept connections from other tasks only if they are of this service, or of STACK_*.",
        key="x-flota.allow_from", repeated=True, custom_flag=True),
    _entries("routes", "--route", "HOST[/PATH]",
        "Route HTTP(S) requests for a host and path to the service; also …,port=8080,strip-path.", "x-flota.routes"),
    _entries("task.container.mounts", "--mount", "MOUNT", "type=bind|volume|tmpfs|image,source=,target=[,readonly]…",
        "volumes"),
    _entries("task.container.secrets", "--secret", "SECRET",
        "NAME, or source=NAME,target=FILE,uid=,gid=,mode=; env=VARIABLE also passes it in a variable.", "secrets"),
    _entries("task.container.configs", "--config", "CONFIG", "NAME, or source=NAME,target=PATH,uid=,gid=,mode=.",
        "configs"),
    Setting("task.container.groups", "--group", "GROUP", "Supplementary group of the user.", key="group_add",
        host_config="GroupAdd", repeated=True),
    _entries("task.container.hosts", "--host", "HOST:ADDRESS", "Extra entry of /etc/hosts.", "extra_hosts"),
    Setting("task.container.dns.nameservers", "--dns", "ADDRESS", "Name server.", key="dns", host_config="Dns",
        repeated=True),
    Setting("task.container.dns.search", "--dns-search", "DOMAIN", "DNS search domain.", key="dns_search",
        host_config="DnsSearch", repeated=True),
    Setting("task.container.dns.options", "--dns-option", "OPTION", "DNS resolver option.", key="dns_opt",
        host_config="DnsOptions", repeated=True),
    _entries("task.container.ulimits", "--ulimit", "NAME=SOFT[:HARD]", "Resource limit.", "ulimits", "Ulimits"),
    _entries("task.container.devices", "--device", "PATH[:PATH][:rwm]", "Device of the node to add to the container.",
        "devices", "Devices"),
    Setting("task.container.sysctls", "--sysctl", "KEY=VALUE", "Kernel parameter of the container.", key="sysctls",
        host_config="Sysctls", repeated=True),
    _entries("task.resources.reservations.generic", "--generic-resource", "KIND=COUNT",
        "Reserve a generic resource, such as gpu=2.", "deploy.resources.reservations.generic_resources"),
)  # fmt: skip

# List settings whose flags keep the same names in `service update`, without -add and -rm.
ACCUMULATING = (
    _entries("task.container.capability_add", "--cap-add", "CAPABILITY", "Capability to add.", "cap_add"),
    _entries("task.container.capability_drop", "--cap-drop", "CAPABILITY", "Capability to drop.", "cap_drop"),
    _entries("task.log_driver.options", "--log-opt", "KEY=VALUE", "Option of the log driver.", "logging.options"),
)

_WITHOUT_FLAG = (
    Setting("task.force_update", help="Counts the uses of `service update --force`."),
    Setting("task.container.registry_auth", help="The client's credentials, with --with-registry-auth."),
    Setting("task.container.image_variants", help="Set by a stack's builds for several architectures."),
    Setting("task.container.secrets.secret_id", help="Resolved from the secret's name."),
    Setting("task.container.configs.config_id", help="Resolved from the config's name."),
    Setting("task.placement.platforms", help="Taken from the image.", custom_key="platform"),
    *(
        Setting(f"task.container.{kind}", help="Only Compose files and the API have hooks.", custom_key=kind)
        for kind in ("pre_start", "post_start", "pre_stop")
    ),
    *(
        Setting(f"task.{field}", help="Only Compose files and the API have it.", custom_key=key)
        for field, key in (
            ("container.cgroup", "cgroup"), ("container.private_cgroup", "cgroup"),
            ("container.device_rules", "device_cgroup_rules"),
            ("container.throttles", "blkio_config"), ("container.no_entrypoint", "entrypoint"),
            ("resources.cpu_shares", "cpu_shares"), ("resources.cpuset_cpus", "cpuset"),
        )
    ),
    Setting("routes.router", help="Made from Traefik's labels."),
    Setting("routes.resolution", help="Managers derive it for the nodes."),
    Setting("endpoint.ports.name", help="As in Docker, only Compose files and the API name a port."),
    Setting("task.resources.limits.generic", help="Part of Docker's API, without effect."),
    Setting("task.resources.reservations.generic.name", help="As in Docker, only the API names a single resource."),
    *(
        Setting(field, help="Only standalone containers have it.")
        for field in (
            "task.resources.cpuset_mems", "task.networks.links", "endpoint.ports.last_published_port",
        )
    ),
)  # fmt: skip

SERVICE_SETTINGS = (
    *_MODE, *_CONTAINER, *_RESOURCES, *_SECURITY, *_HEALTH, *_RELEASES, *_PLACEMENT, *_TRAFFIC, *_LISTS, *ACCUMULATING,
    *_WITHOUT_FLAG,
)  # fmt: skip
