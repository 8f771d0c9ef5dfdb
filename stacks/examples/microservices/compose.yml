# Which price earns the most? Six services and a mail sink:
#
#   flota stack deploy -c compose.yml shop              # then open http://ANY-NODE:8080/
#   APP_VERSION=1.1 flota stack deploy -c compose.yml shop    # a rolling update
#
# ./build creates the image, without a registry and without a builder.
x-service: &service
  image: microservices:${APP_VERSION:-1.0}
  stop_grace_period: 2s
  deploy: &deploy
    replicas: 1
    update_config: {parallelism: 2, delay: 0s, monitor: 0s}
    restart_policy: {condition: any, delay: 1s}
    resources: {limits: {memory: 128m}, reservations: {memory: 16m}}

services:
  portal:
    <<: *service
    command: [python3, -m, app.portal]
    ports:
      - 8080:8080
    # A task counts as running, and receives requests, only once it is healthy.
    healthcheck:
      test: [CMD, python3, -c, "from urllib.request import urlopen; urlopen('http://localhost:8080/health')"]
      interval: 5s
      timeout: 3s
      start_period: 10s
      start_interval: 200ms
    deploy:
      <<: *deploy
      replicas: 2
      # The new task answers before the old one stops: no request is refused.
      update_config: {parallelism: 1, order: start-first, failure_action: rollback, monitor: 0s}
  calculator:
    <<: *service
    command: [python3, -m, app.calculator]
    deploy:
      <<: *deploy
      replicas: 3
      placement:
        preferences:
          - spread: node.labels.zone
  optimizer:
    <<: *service
    command: [python3, -m, app.optimizer]
  reporting:
    <<: *service
    command: [python3, -m, app.reporting]
  notifier:
    <<: *service
    command: [python3, -m, app.notifier]
    environment:
      SMTP_HOST: mail
      SMTP_PORT: 2525
  persistence:
    <<: *service
    command: [python3, -m, app.persistence]
    volumes:
      - results:/data
    deploy:
      <<: *deploy
      # The volume is local to one node. With several managers, name that node instead: node.hostname == m1.
      placement:
        constraints: [node.role == manager]
  mail:
    <<: *service
    command: [python3, -m, app.mail]

volumes:
  results:
