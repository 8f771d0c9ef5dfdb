"""The settings of the swarm. The values of a repeated flag replace the current list; an empty value clears it."""

from flota.specs.settings.row import Setting

_UPDATE = "swarm update"


def _dashboard(field: str, flag: str, value: str, help: str, repeated: bool = False) -> Setting:
    return Setting(f"dashboard.{field}", flag, value, help, repeated=repeated, command="dashboard", custom_flag=True)


SWARM_SETTINGS = (
    Setting("orchestration.task_history_retention_limit", "--task-history-limit", "INTEGER",
        "Number of ended tasks to keep per slot (5; -1 = all).", syntax="signed"),
    Setting("ca.node_cert_expiry", "--cert-expiry", "DURATION", "Validity of node certificates (2160h0m0s)."),
    Setting("dispatcher.heartbeat_period", "--dispatcher-heartbeat", "DURATION",
        "Interval of the nodes' heartbeats (1s)."),
    Setting("raft.snapshot_interval", "--snapshot-interval", "INTEGER",
        "Number of Raft entries between snapshots (10000).", syntax="1 or more"),
    Setting("raft.keep_old_snapshots", "--max-snapshots", "INTEGER", "Number of old Raft snapshots to keep (0).",
        syntax="0 or more"),
    Setting("raft.read_lease", "--read-lease", "DURATION",
        "Leader lease: faster reads that rely on clocks running at the same rate (0s = off; at most 500ms)."),
    Setting("encryption.auto_lock_managers", "--autolock", "",
        "Encrypt managers' state on disk; after a restart a manager needs `swarm unlock`."),
    Setting("encryption.encrypt_networks", "--encrypt-networks", "",
        "Give new networks their own encryption, unless created with --opt encrypted=false. For swarm init, "
        "--no-encrypt-networks also means --node-tunnels required."),
    Setting("acme.email", "--acme-email", "ADDRESS",
        "Obtain certificates for routes from an ACME server (Let's Encrypt); '' = off.", clears_parent=True),
    Setting("acme.server", "--acme-server", "URL", "Directory of another ACME server."),
    Setting("acme.server_root", "--acme-server-root", "FILENAME",
        "Root certificate (PEM) of an ACME server of your own."),
    Setting("acme.dns_provider", "--acme-dns-provider", "NAME",
        "DNS provider, such as cloudflare, for certificates with wildcards (dns-01); '' = none."),
    Setting("acme.dns_command", "--acme-dns-command", "PATH",
        "Program on the managers that sets DNS records, in place of a DNS provider; '' = none."),
    Setting("acme.eab_secret", "--acme-eab-secret", "SECRET",
        "Secret with KEY_ID:HMAC_KEY, for ACME servers that need an external account binding; '' = none."),
    Setting("acme.profile", "--acme-profile", "NAME",
        "Kind of certificate to ask the ACME server for, such as shortlived; '' = its default."),
    Setting("internal_domains", "--internal-domain", "DOMAIN",
        "Domain for whose routes the swarm signs certificates; can be repeated, replaces the current ones; '' = none.",
        repeated=True, syntax="domain without dots"),
    Setting("trusted_proxies", "--trusted-proxy", "CIDR",
        "Network of a CDN or load balancer whose forwarded headers and PROXY protocol the reverse proxy trusts; can "
        "be repeated, replaces the current ones; '' = none.", repeated=True),
    Setting("front_door_constraints", "--front-door-constraint", "EXPRESSION",
        "Reverse proxy nodes, such as node.labels.edge==true; can be repeated, replaces the current ones; "
        "'' = all nodes.", repeated=True),
    Setting("floating_addresses", "--floating-address", "ADDRESS/LENGTH",
        "Address that one healthy node holds; can be repeated, replaces the current ones; '' = none.", repeated=True),
    Setting("volume_move_rate", "--volume-move-bwlimit", "SIZE",
        "Bytes a second for each move or copy of a volume; 0 = no limit (0)."),
    Setting("node_tunnels", "--node-tunnels", "always|required|optional|off",
        "WireGuard between all nodes (always), or only between those that are not in one private network."),
    Setting("volume_on_loss", "--volume-on-loss", "wait|empty",
        "Default of mounts: a task cut off from its volume waits, or starts without its data (wait)."),
    Setting("lost_after", "--lost-after", "DURATION|never",
        "Default of services: how long a node is unreachable before its tasks are replaced "
        "(3s; 15s for a single replica and for jobs)."),
    Setting("rebalance", "--rebalance", "off|on-join|always",
        "Default of services: when to move running tasks to emptier nodes (off)."),
    Setting("strategy", "--strategy", "spread|binpack",
        "Default of services: prefer the emptiest or the fullest nodes (spread)."),
    Setting("log_retention", "--log-retention", "DURATION",
        "How long each node keeps the logs of removed tasks; 0 = not at all (7d)."),
    Setting("log_space", "--log-space", "SIZE", "Disk space for the logs of removed tasks on each node (1g)."),
    Setting("reboot_window.cron", "--reboot-window", "CRON",
        "When to begin rebooting the nodes that require it, one at a time, such as '0 3 * * 0'; '' = never.",
        clears_parent=True, command=_UPDATE),
    Setting("reboot_window.duration", "--reboot-for", "DURATION",
        "How long the maintenance window stays open for further nodes (2h).", command=_UPDATE),
    Setting("dashboard.port", "--dashboard", "PORT",
        "Serve the dashboard to users on this port of every manager, over HTTPS (0 = off).", command=_UPDATE),
    Setting("allowed_registries", "--allow-registry", "HOST[/PATH]",
        "Registry that images of services may come from; can be repeated, replaces the current ones ('' = any).",
        repeated=True, command=_UPDATE),
    Setting("registry_mirrors", "--registry-mirror", "URL",
        "Mirror of Docker Hub for all nodes; can be repeated, replaces the current ones ('' = none).", repeated=True,
        command=_UPDATE),
    Setting("insecure_registries", "--insecure-registry", "HOST[:PORT]|CIDR",
        "Registry that all nodes may reach over plain HTTP or with any certificate; can be repeated, replaces the "
        "current ones ('' = none).", repeated=True, command=_UPDATE),
    Setting("required_signatures", "--require-signature", "HOST[/PATH]=KEYFILE",
        "Require a signature by this public key (cosign) for images from there; can be repeated, replaces the "
        "current ones ('' = none).", repeated=True, command=_UPDATE),
    _dashboard("route", "--route", "HOST", "Serve it at this host through the reverse proxy ('' = stop)."),
    _dashboard("sign_on.issuer", "--oidc-issuer", "URL",
        "OpenID Connect provider for single sign-on there ('' = none)."),
    _dashboard("sign_on.client_id", "--oidc-client", "ID", "The dashboard's client id at the provider."),
    _dashboard("sign_on.client_secret", "--oidc-secret-file", "FILENAME", "File with the client's secret (- = stdin)."),
    _dashboard("sign_on.groups", "--oidc-group", "GROUP=ROLE[:STACK,…]",
        "The role of a group's members; can be repeated, replaces the current ones.", repeated=True),
    _dashboard("sign_on.claim", "--oidc-claim", "NAME", "The claim that has a user's groups (default: groups)."),
    _dashboard("sign_on.scopes", "--oidc-scope", "SCOPE", "Ask for these instead of profile, email and groups.",
        repeated=True),
    _dashboard("sign_on.root", "--oidc-root", "FILENAME", "PEM of the root of the provider's certificate."),
    *(
        Setting(f"ca.{field}", help="Set by `swarm ca --rotate`.")
        for field in ("force_rotate", "signing_certificate", "signing_key")
    ),
    *(
        Setting(field, help="As in Docker, only the API sets it.")
        for field in (
            "annotations", "default_log_driver", "raft.log_entries_for_slow_followers", "raft.election_tick",
            "raft.heartbeat_tick",
        )
    ),
)  # fmt: skip
