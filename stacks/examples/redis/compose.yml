# Redis with two replicas, and Sentinel for automatic failover. It needs three nodes:
#
#   flota stack deploy --build -c compose.yml redis
#
# Redis replicates asynchronously: A FAILOVER CAN LOSE ACKNOWLEDGED WRITES.
#
# Clients join the network redis_default, and ask sentinel-1, sentinel-2 or sentinel-3, on port 26379, for the primary
# "main". The secret redis_password is the password of both Redis and Sentinel.
#
# The manual's guide "Run a replicated database" says how to replace a member, grow and shrink.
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
    # The primary refuses writes while it has no replica. Add your own settings to this command.
    command: [start-redis, --appendonly, "yes", --min-replicas-to-write, "1"]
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
    healthcheck:
      test: redis-cli -p 26379 sentinel ckquorum main | grep -q ^OK
      interval: 5s
      retries: 6
      start_period: 1m
      start_interval: 1s
    x-flota: {quorum: sentinel, health_action: unready}

volumes:
  member: {name: "{{.Service.Name}}-{{.Task.Slot}}"}
secrets:
  password: {x-generate: true}
