# The keys that Docker Swarm lacks or ignores: each is applied, silent, or named in a warning.
services:
  one:
    image: busybox
    build: {context: ., args: {A: 1}}
    annotations: [a=b]
    attach: false
    blkio_config: {weight: 300}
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
    credential_spec: {file: my.json}
    develop: {watch: [{path: ., action: sync, target: /src}]}
    device_cgroup_rules: ["c 1:3 mr"]
    devices: [/dev/ttyUSB0:/dev/ttyUSB0]
    domainname: example.org
    external_links: [redis]
    ipc: host
    isolation: default
    links: [two:other]
    mac_address: 02:42:ac:11:65:43
    network_mode: host
    oom_kill_disable: true
    pid: host
    privileged: true
    pull_policy: always
    runtime: runc
    security_opt: [no-new-privileges:true, "label:user:mine"]
    shm_size: 64m
    storage_opt: {size: 1G}
    use_api_socket: true
    uts: host
    x-own: ignored without a word
  two:
    image: busybox
    privileged: true
    networks: {default: {priority: 10, gw_priority: 1, interface_name: eth9}}
x-anything: {goes: [here, "$NOT_A_VARIABLE"]}
