# What no other file has: rare keys, forms and sections.
include:
  - path: [sub/every.yml]
    project_directory: /srv/elsewhere
    env_file: every.env
services:
  web:
    image: busybox:1.36
    attach: true
    cgroupns_mode: host
    cgroup: host
    cpu_period: 50000
    cpu_quota: 10000
    blkio_config: {device_read_bps: [{path: /dev/sda, rate: 1mb}]}
    pull_policy: never
    domainname: example.org
    runtime: nvidia
    pull_refresh_after: 24h
    userns_mode: host
    pre_start:
      - {command: ./prepare, user: app, working_dir: /a, environment: [A=1], privileged: true, image: tool, per_replica: true}
    post_start: [{command: ./run, user: app, working_dir: /a, environment: [A=1], privileged: true}]
    pre_stop: [{command: ./stop, user: app, working_dir: /a, environment: [A=1], privileged: true}]
    provider: {type: vpn}
    label_file:
      - {path: app.labels}
      - {path: none.labels, required: false}
      - {path: raw.env, format: raw}
    ports:
      - {target: 80, published: 8080, host_ip: 127.0.0.1, name: page, app_protocol: http}
    networks:
      plain:
        link_local_ips: [169.254.8.8]
        ipv6_address: 'fd00::7'
        mac_address: 02:42:ac:11:65:43
      six:
    volumes:
      - {type: bind, source: /srv, target: /srv, bind: {recursive: disabled, selinux: z}, consistency: cached}
      - {type: volume, source: data, target: /data, volume: {labels: {tier: cold}, subpath: inner}}
      - {type: image, source: "example/site:1", target: /www, image: {subpath: html}}
    configs: [made, other, old]
    secrets: [filled, old]
    deploy:
      update_config: {parallelism: 2}
      rollback_config: {parallelism: 0, delay: 3s, failure_action: continue, monitor: 7s, max_failure_ratio: 0.2, order: start-first}
  idle:
    image: busybox
    models: [small]
    depends_on: {optional: {required: false}}
    deploy: {replicas: 0, resources: {reservations: {devices: [{capabilities: [gpu], count: 1}]}}}
    networks: {plain: {driver_opts: {stable-address: "true"}}}
  optional: {image: busybox, profiles: [rare]}
networks:
  plain: {enable_ipv4: false, driver_opts: {com.docker.network.driver.mtu: "1400"}}
  six:
    enable_ipv6: true
    ipam:
      options: {com.example.pool: west}
      config: [{subnet: "fd00:9::/64"}]
volumes:
  data: {}
configs:
  made: {environment: FROM_SHELL, labels: {team: web}}
  other: {name: common-page, content: hello}
  old: {external: {name: legacy-page}}
secrets:
  filled: {content: "{{.Task.Name}}", template_driver: golang, driver_opts: {a: b}}
  old: {external: {name: legacy-key}}
models:
  small: {model: ai/small}
