services:
  one:
    annotations:
      a: b
    attach: false
    blkio_config:
      weight: 300
    build:
      args:
        A: "1"
      context: FILES
    cgroup: private
    cgroup_parent: m
    container_name: one
    cpu_count: 2
    cpu_percent: 50
    cpu_period: 100000
    cpu_quota: 50000
    cpu_rt_period: 1400us
    cpu_rt_runtime: 95000
    cpu_shares: 73
    cpuset: 0,1
    credential_spec:
      file: my.json
    develop:
      watch:
      - action: sync
        path: .
        target: /src
    device_cgroup_rules:
    - c 1:3 mr
    devices:
    - /dev/ttyUSB0
    domainname: example.org
    external_links:
    - redis
    image: busybox
    ipc: host
    isolation: default
    links:
    - two:other
    mac_address: 02:42:ac:11:65:43
    network_mode: host
    networks:
      default: {}
    oom_kill_disable: true
    pid: host
    privileged: true
    pull_policy: always
    runtime: runc
    security_opt:
    - no-new-privileges:true
    - label:user:mine
    shm_size: "67108864"
    storage_opt:
      size: 1G
    use_api_socket: true
    uts: host
    x-own: ignored without a word
  two:
    image: busybox
    networks:
      default:
        gw_priority: 1
        interface_name: eth9
        priority: 10
    privileged: true
networks:
  default: {}
x-anything:
  goes:
  - here
  - $NOT_A_VARIABLE
# Warning: FILES/everything-ignored.yml:8: blkio_config (one) is not supported: tasks have no weight, but only device_read_bps, device_write_bps, device_read_iops, device_write_iops
# Warning: FILES/everything-ignored.yml:5: build (one) is ignored: an existing image is run as it is; flota stack deploy --build builds it
# Warning: FILES/everything-ignored.yml:10: cgroup_parent (one) is not supported: a task's cgroup is below that of its stack
# Warning: FILES/everything-ignored.yml:16: cpu_rt_period (one) is not supported: tasks have no such setting
# Warning: FILES/everything-ignored.yml:17: cpu_rt_runtime (one) is not supported: tasks have no such setting
# Warning: FILES/everything-ignored.yml:25: external_links (one) is not supported: use networks: and aliases:
# Warning: FILES/everything-ignored.yml:29: mac_address (one) is not supported: it follows from the task's IP address
# Warning: FILES/everything-ignored.yml:45: networks.gw_priority (two) is not supported: the node chooses the gateway
# Warning: FILES/everything-ignored.yml:45: networks.interface_name (two) is not supported: interfaces are named by the node
# Warning: FILES/everything-ignored.yml:45: networks.priority (two) is not supported: networks are attached in the order of their names
# Warning: FILES/everything-ignored.yml:31: oom_kill_disable (one) is not supported: tasks have no such setting
# Warning: FILES/everything-ignored.yml:38: storage_opt (one) is not supported: tasks have no such setting
# Warning: FILES/everything-ignored.yml:39: use_api_socket (one) is not supported: tasks get no Docker API socket
