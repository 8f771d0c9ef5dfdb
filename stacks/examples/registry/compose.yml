# A private registry with TLS, a password and persistent storage:
#
#   REGISTRY_PASSWORD=choose-one flota stack deploy --build -c compose.yml registry
#   flota login -u registry localhost:5000            # on any node: the name is the same on all
#   flota image push localhost:5000/app:1
#
# With --profile mirror there is also a mirror of Docker Hub (or of MIRROR_OF) on port 5001, without a password.
x-registry: &registry
  build: .
  image: flota-registry:2.8
  stop_grace_period: 5s
  deploy: &deploy
    replicas: 1
    restart_policy: {condition: any, delay: 2s}
    resources: {limits: {memory: 512m}}

services:
  registry:
    <<: *registry
    environment:
      # The hostname for clients outside the swarm. The certificate is issued for this name.
      REGISTRY_HOST: ${REGISTRY_HOST:-localhost}
      REGISTRY_USER: ${REGISTRY_USER:-registry}
    secrets: [password]
    ports: ["${REGISTRY_PORT:-5000}:5000"]
    volumes:
      # Keep the task on the node that has its data.
      - {type: volume, source: images, target: /var/lib/registry, volume: {x-affinity: node}}
  mirror:
    <<: *registry
    profiles: [mirror]
    environment:
      REGISTRY_HOST: ${REGISTRY_HOST:-localhost}
      REGISTRY_PROXY_REMOTEURL: ${MIRROR_OF:-https://registry-1.docker.io}
    ports: ["${MIRROR_PORT:-5001}:5000"]
    volumes:
      - {type: volume, source: mirrored, target: /var/lib/registry, volume: {x-affinity: node}}

secrets:
  password: {environment: REGISTRY_PASSWORD}
volumes:
  images:
  mirrored:
