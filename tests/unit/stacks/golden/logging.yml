services:
  app:
    image: example/app
    logging:
      driver: syslog
      options:
        syslog-address: udp://logs.example.org:514
        tag: '{{.Name}}'
    networks:
      default: {}
  search:
    environment:
      OPENSEARCH_JAVA_OPTS: -Xms512m -Xmx512m
      discovery.type: single-node
    image: opensearchproject/opensearch:2
    networks:
      default: {}
    ulimits:
      memlock: -1
      nofile: 65536
    volumes:
    - source: search
      target: /usr/share/opensearch/data
      type: volume
  shipper:
    cap_add:
    - DAC_READ_SEARCH
    cap_drop:
    - ALL
    configs:
    - source: fluent
      target: /fluent-bit/etc/fluent-bit.conf
    deploy:
      mode: global
      update_config:
        parallelism: 0
    environment:
      DEBUG: "off"
      NODE: '{{.Node.Hostname}}'
      VERSION: "1.10"
    image: fluent/fluent-bit:3.0
    networks:
      default: {}
    read_only: true
    tmpfs:
    - /tmp
    - /buffers:size=64m,mode=1770,noexec
    user: root
    volumes:
    - bind:
        propagation: rslave
      read_only: true
      source: /var/log
      target: /var/log
      type: bind
    - read_only: true
      source: /var/lib/flota/tasks
      target: /tasks
      type: bind
networks:
  default: {}
volumes:
  search: {}
configs:
  fluent:
    content: |
      [INPUT]
          Name tail
          Path /var/log/*.log
