services:
  traefik:
    command:
    - --providers.swarm.endpoint=unix:///var/run/docker.sock
    - --providers.swarm.exposedByDefault=false
    - --entrypoints.web.address=:80
    - --entrypoints.websecure.address=:443
    - --certificatesresolvers.le.acme.email=admin@example.org
    - --certificatesresolvers.le.acme.storage=/certificates/acme.json
    deploy:
      labels:
        traefik.enable: "true"
        traefik.http.middlewares.auth.basicauth.users: admin:$$2y$$05$$abcdefghijklmnopqrstuv
        traefik.http.routers.dashboard.rule: Host(`proxy.example.org`)
        traefik.http.routers.dashboard.service: api@internal
      mode: global
      placement:
        constraints:
        - node.role==manager
    image: traefik:v3.1
    networks:
      proxy: {}
    ports:
    - mode: host
      protocol: tcp
      published: "80"
      target: 80
    - mode: host
      protocol: tcp
      published: "443"
      target: 443
    volumes:
    - read_only: true
      source: /var/run/docker.sock
      target: /var/run/docker.sock
      type: bind
    - source: certificates
      target: /certificates
      type: volume
  whoami:
    deploy:
      labels:
        traefik.enable: "true"
        traefik.http.routers.whoami.rule: Host(`whoami.example.org`)
        traefik.http.services.whoami.loadbalancer.server.port: "80"
      replicas: 3
    image: traefik/whoami
    networks:
      proxy: {}
networks:
  proxy:
    external: true
    name: public
volumes:
  certificates: {}
# Warning: FILES/traefik.yml:3: service traefik: labels for Traefik are left to service traefik, which runs Traefik or publishes port 80 or 443
# Warning: FILES/traefik.yml:29: service whoami: labels for Traefik are left to service traefik, which runs Traefik or publishes port 80 or 443
