services:
  agent:
    command:
    - agent
    - -retry-join
    - consul.cluster
    deploy:
      labels:
        com.example.kind: agent
        com.example.tier: infra
      mode: global
    image: hashicorp/consul:1.19
    network_mode: host
    networks:
      mesh: {}
    privileged: true
  server:
    container_name: consul
    deploy:
      endpoint_mode: dnsrr
      placement:
        constraints:
        - node.role == manager
        preferences:
        - spread: node.id
      replicas: 3
      update_config:
        delay: 1m0s
        failure_action: pause
        monitor: 45s
        parallelism: 1
    entrypoint:
    - docker-entrypoint.sh
    - agent
    - -server
    - -retry-join
    - tasks.server
    - -client
    - 0.0.0.0
    environment:
      CONSUL_BIND_INTERFACE: eth0
      CONSUL_LOCAL_CONFIG: '{"leave_on_terminate": true, "server": true, "bootstrap_expect": 3}'
    hostname: consul-server-{{.Task.Slot}}
    image: hashicorp/consul:1.19
    networks:
      mesh:
        aliases:
        - consul.cluster
    volumes:
    - source: consul
      target: /consul/data
      type: volume
networks:
  mesh:
    driver: overlay
    driver_opts:
      com.docker.network.driver.mtu: "1400"
    labels:
      com.example.kind: mesh
volumes:
  consul:
    labels:
      keep: "yes"
    name: consul-{{.Task.Slot}}
# Warning: FILES/consul.yml:26: services.agent.network_mode: host is ignored, because the service has networks, routes or a network policy; remove one
