name: messaging
services:
  broker:
    deploy:
      endpoint_mode: dnsrr
      placement:
        max_replicas_per_node: 1
      replicas: 3
    environment:
      RABBITMQ_DEFAULT_USER: shop
      RABBITMQ_ERLANG_COOKIE: monster
    hostname: broker-{{.Task.Slot}}
    image: rabbitmq:3.13-management
    networks:
      default: {}
    stop_grace_period: 2m0s
    stop_signal: SIGTERM
    volumes:
    - source: broker
      target: /var/lib/rabbitmq
      type: volume
  cron:
    command:
    - -c
    - echo $$HOME && date
    healthcheck:
      disable: true
    image: example/cron
    networks:
      default: {}
  worker:
    depends_on:
      broker:
        condition: service_healthy
        required: true
        restart: true
    deploy:
      replicas: 5
      restart_policy:
        condition: any
        delay: 500ms
    entrypoint: []
    group_add:
    - mail
    - "44"
    image: example/worker
    init: true
    networks:
      default: {}
    stdin_open: true
    tty: true
    user: 1000:1000
    working_dir: /srv
networks:
  default: {}
volumes:
  broker:
    external: true
    name: rabbit
