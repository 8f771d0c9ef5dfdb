# PostgreSQL with synchronous replication, automatic failover and daily backups. It needs three nodes:
#
#   flota stack deploy --build -c compose.yml postgres
#
# Clients join the network postgres_default, read the secret postgres_app-password, and connect to
#
#   host=pg-1,pg-2,pg-3 target_session_attrs=read-write connect_timeout=2 user=app dbname=app
#   tcp_user_timeout=5000 keepalives_idle=2 keepalives_interval=1
#
# The manual's guide "Run a replicated database" says how to repair and replace members, grow, shrink and restore.
x-image: &image
  build: .
  image: flota-postgres:17
  init: true

services:
  # etcd records which member is the primary. It always has three members.
  etcd:
    <<: *image
    hostname: "etcd-{{.Task.Slot}}"
    command: [start-etcd]
    environment:
      ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
      ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
      ETCD_AUTO_COMPACTION_RETENTION: 1h
      ETCD_LOG_LEVEL: warn
    networks:
      # Patroni caches the addresses of etcd.
      etcd: {driver_opts: {stable-address: "true"}}
    volumes: [member:/data]
    healthcheck: {interval: 5s, timeout: 5s, retries: 6}
    x-flota: {quorum: etcd, health_http: 2379/health, health_action: unready}
    deploy:
      replicas: 3
      placement: {max_replicas_per_node: 1}

  pg:
    <<: *image
    hostname: "pg-{{.Task.Slot}}"
    command: [patroni, /etc/patroni.yml]
    depends_on: [etcd]
    environment:
      PATRONI_NAME: "pg-{{.Task.Slot}}"
      PATRONI_RESTAPI_CONNECT_ADDRESS: "pg-{{.Task.Slot}}:8008"
      PATRONI_POSTGRESQL_CONNECT_ADDRESS: "pg-{{.Task.Slot}}:5432"
      PATRONI_SUPERUSER_PASSWORD: '{{secret "admin-password"}}'
      PATRONI_REPLICATION_PASSWORD: '{{secret "replication-password"}}'
      PATRONI_RESTAPI_USERNAME: patroni
      PATRONI_RESTAPI_PASSWORD: '{{secret "admin-password"}}'
    configs: [{source: patroni, target: /etc/patroni.yml}]
    secrets: [admin-password, replication-password, app-password]
    networks: [default, etcd]
    volumes:
      - member:/data
      - {type: tmpfs, target: /dev/shm, tmpfs: {size: 1g}}
    stop_grace_period: 2m
    # A replica is ready once it has caught up. Patroni repairs an unhealthy member, so flota does not replace it.
    healthcheck: {test: [CMD, ready], interval: 5s, retries: 6, start_period: 5m, start_interval: 1s}
    x-flota: {quorum: postgres, health_action: unready}
    deploy:
      replicas: 3
      # A write is on two members. They must not share a node, not even during a drain.
      placement: {max_replicas_per_node: 1}

  backup:
    <<: *image
    command: [backup]
    environment:
      PGHOST: pg-1,pg-2,pg-3,pg-4,pg-5
      PGTARGETSESSIONATTRS: primary
      PGCONNECT_TIMEOUT: 10
      PGPASSWORD: '{{secret "admin-password"}}'
      KEEP_BACKUPS: 7
    secrets: [admin-password]
    volumes:
      - {type: volume, source: backups, target: /data, volume: {x-flota: {copies: 2}}}
    x-flota:
      schedule: "0 3 * * *"
      # To keep the dumps outside the swarm too, create a backup target and name it here.
      # backups: [{to: nas, schedule: "0 5 * * *", keep_daily: 7, keep_weekly: 4}]
    deploy:
      mode: replicated-job
      restart_policy: {condition: on-failure, delay: 30s, max_attempts: 3}

networks:
  etcd: {internal: true}
volumes:
  member: {name: "{{.Service.Name}}-{{.Task.Slot}}"}
  backups:
configs:
  patroni: {file: patroni.yml}
secrets:
  admin-password: {x-generate: true}
  replication-password: {x-generate: true}
  app-password: {x-generate: true}
