# The project whose containers tests/cluster/stacks/record_docker.py has inspected.
services:
  plain:
    image: postgres:17
    restart: always
    entrypoint: sleep 9999
  full:
    image: postgres:17
    restart: on-failure:3
    entrypoint: [sh, -c]
    command: ["exec sleep 9999"]
    user: "70:70"
    group_add: ["5"]
    hostname: shop
    working_dir: /tmp
    init: false
    tty: true
    stdin_open: true
    read_only: true
    stop_signal: SIGINT
    stop_grace_period: 20s
    environment: {TOKEN: hunter2, FORMAT: "{{ level }}"}
    labels: {tier: back}
    healthcheck: {test: "false", interval: 1s, timeout: 2s, retries: 1}
    mem_limit: 200m
    mem_reservation: 100m
    cpus: 0.5
    pids_limit: 100
    shm_size: 128m
    oom_score_adj: 100
    ulimits: {nofile: {soft: 1000, hard: 2000}}
    cap_add: [NET_ADMIN]
    cap_drop: [mknod]
    security_opt: ["no-new-privileges:true"]
    devices: ["/dev/null:/dev/sink"]
    sysctls: {net.core.somaxconn: 512}
    dns: [192.0.2.53]
    dns_search: [example.com]
    dns_opt: ["ndots:2"]
    extra_hosts: ["mail:192.0.2.25"]
    logging: {driver: json-file, options: {max-size: 1m}}
    ports: ["127.0.0.1:8080:80", "8443:443"]
    tmpfs: [/run]
    volumes: ["data:/data:ro"]
    networks:
      default: {aliases: [store]}
      back: {ipv4_address: 172.29.0.10}
  host:
    image: postgres:17
    restart: unless-stopped
    entrypoint: sleep 9999
    network_mode: host
    pid: host
    privileged: true
  sidecar:
    image: postgres:17
    restart: always
    entrypoint: sleep 9999
    network_mode: service:plain
networks:
  back: {external: true}
volumes:
  data:
