version: "3.8"
services:
  front:
    image: busybox
    command: httpd -f -p 80
    stop_grace_period: 1s
    labels: {kind: container}
    networks: [inner]
    deploy:
      replicas: 2
      labels: {kind: service}
      update_config: {parallelism: 2}
  job:
    image: busybox
    command: sleep 1000
    init: true
    networks: [inner]
    deploy: {mode: global}
networks:
  inner: {}
