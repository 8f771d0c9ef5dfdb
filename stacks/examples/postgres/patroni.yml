scope: main
log: {level: WARNING}
watchdog: {mode: "off"}
restapi: {listen: "0.0.0.0:8008"}
etcd3: {hosts: "etcd-1:2379,etcd-2:2379,etcd-3:2379"}

# Only the first start reads this section. Later, change `dcs` with `patronictl edit-config`.
bootstrap:
  dcs:
    # A commit waits for one replica, even while none runs, and only that replica may become the primary.
    # Avoid the mode `quorum`: with it, Patroni 4.0.7 does not enforce the strict setting.
    synchronous_mode: true
    synchronous_mode_strict: true
    # A primary that has not renewed its lock for `ttl` seconds is replaced.
    ttl: 20
    loop_wait: 2
    retry_timeout: 9
    # The primary survives the loss of etcd while it reaches all replicas.
    failsafe_mode: true
    postgresql:
      use_pg_rewind: true
      parameters: {wal_keep_size: 512MB, max_slot_wal_keep_size: 4GB}
  initdb: [data-checksums]
  post_bootstrap: create-app

postgresql:
  listen: 0.0.0.0:5432
  data_dir: /data/postgres
  pgpass: /tmp/pgpass
  use_unix_socket: true
  basebackup: {checkpoint: fast}
  authentication:
    superuser: {username: postgres}
    replication: {username: replicator}
  parameters:
    unix_socket_directories: /run/postgresql
    # A replica notices soon that its primary has gone, and retries soon.
    wal_receiver_timeout: 10s
    wal_retrieve_retry_interval: 1s
  pg_hba:
    - local all all trust
    - local replication all trust
    - host all all all scram-sha-256
    - host replication replicator all scram-sha-256
