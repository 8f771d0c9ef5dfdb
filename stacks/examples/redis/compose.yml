# Redis with two replicas, and Sentinel for automatic failover. It needs three nodes:
#
#   flota stack deploy --build -c compose.yml redis
#
# Redis replicates asynchronously: A FAILOVER CAN LOSE ACKNOWLEDGED WRITES.
#
# Clients join the network redis_default, and ask sentinel-1, sentinel-2 or sentinel-3, on port 26379, for the primary
# "main". The secret redis_password is the password of both Redis and Sentinel.
#
# The manual's guide "Run a replicated database" says how to replace or repair a member, and change the password.
x-member: &member
  build: .
  image: flota-redis:8
  init: true
  environment:
    REDISCLI_AUTH: '{{secret "password"}}'
  secrets: [password]
  networks:
    # Sentinel records the addresses behind the members' names.
    default: {driver_opts: {stable-address: "true"}}
  volumes: [member:/data]
  deploy:
    replicas: 3
    placement: {max_replicas_per_node: 1}

services:
  redis:
    <<: *member
    hostname: "redis-{{.Task.Slot}}"
    # Add your own settings to this command.
    command: [
      start-redis, --appendonly, "yes",
      # A primary that no replica answers refuses writes within 4 seconds. The Sentinels replace it after 5.
      --min-replicas-to-write, "1", --min-replicas-max-lag, "2",
      # Otherwise a replica that has just got its copy ignores the stop signal.
      --shutdown-on-sigterm, force,
    ]
    stop_grace_period: 1m
    # A replica is ready once it has the primary's data.
    healthcheck:
      test: redis-cli info replication | grep -qE '^(role:master|master_link_status:up)'
      interval: 5s
      retries: 6
      start_period: 1m
      start_interval: 1s
    x-flota: {quorum: redis, health_action: unready}

  sentinel:
    <<: *member
    hostname: "sentinel-{{.Task.Slot}}"
    command: [start-sentinel]
    depends_on: {redis: {condition: service_healthy}}
    # DNS has no address for an unreachable member. A Sentinel that hears of a failover and cannot resolve the new
    # primary keeps the former one for good. These addresses stand in while DNS has none, and refuse connections.
    # Sentinel resolves the name again for each attempt. List every member here.
    extra_hosts:
      redis-1: 127.0.1.1
      redis-2: 127.0.1.2
      redis-3: 127.0.1.3
      redis-4: 127.0.1.4
      redis-5: 127.0.1.5
    configs: [{source: dns-first, target: /etc/nsswitch.conf}]
    healthcheck:
      test: redis-cli -p 26379 sentinel ckquorum main | grep -q ^OK
      interval: 5s
      retries: 6
      start_period: 1m
      start_interval: 1s
    x-flota: {quorum: sentinel, health_action: unready}

volumes:
  member: {name: "{{.Service.Name}}-{{.Task.Slot}}"}
configs:
  dns-first: {content: "hosts: dns files\n"}
secrets:
  password: {x-generate: true}
