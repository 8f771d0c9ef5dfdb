# Each key is a case, and its value a Compose file. Those named followed-* are read from git, with the variables in probe.py.
# Those named shipped-* are deployed with --ship-files.
variables:
  services:
    app:
      image: busybox
      env_file: [compose.env, {path: absent.env, required: false}]
      environment: {OVERRIDDEN: inline, FROM_SHELL: null, NUMBER: 5432, ESCAPED: $$A, DEFAULT: "${UNSET:-x}", SET: "${FROM_SHELL:+y}"}
      command: sh -c 'echo "$$A" b'
database:
  services:
    db:
      image: busybox
      volumes: ["data:/data", "/srv/init:/init:ro", /scratch]
      healthcheck: {test: pg_isready, interval: 10s, retries: 5}
      restart: unless-stopped
    migrate: {image: busybox, restart: "no", depends_on: {db: {condition: service_healthy}}}
    web: {image: busybox, depends_on: {migrate: {condition: service_completed_successfully}}}
  volumes: {data: {}}
networks:
  services:
    app:
      image: busybox
      ports: ["8080:80", "53:53/udp", {target: 90, published: 9000, mode: host}]
      networks: {back: {aliases: [api]}, default: {}}
      extra_hosts: ["db=192.0.2.1"]
    host: {image: busybox, network_mode: host}
  networks: {back: {internal: true}}
deploy:
  services:
    app:
      image: busybox
      mem_limit: 256m
      logging: {options: {max-size: 1m}}
      deploy:
        replicas: 3
        update_config: {order: start-first, delay: 2s}
        placement: {constraints: [node.role == worker]}
        labels: ["traefik.enable=true", "traefik.http.routers.app.rule=Host(`a.example.com`)", "traefik.http.services.app.loadbalancer.server.port=80"]
    debug: {image: busybox, profiles: [debug]}
relative-path:
  services:
    app: {image: busybox, volumes: ["./data:/data"]}
no-network:
  services:
    app: {image: busybox, network_mode: none, ports: ["80:80"]}
hooks:
  services:
    app: {image: busybox, post_start: [{command: [touch, /started]}]}
followed-env-file:
  services:
    app: {image: busybox, env_file: .env}
followed-interpolation:
  services:
    app: {image: busybox, environment: {A: $DB_PASSWORD, B: $COLOUR, C: $COMMITTED}}
host-mode:
  services:
    mapped: {image: busybox, network_mode: host, ports: ["8099:8098"]}
    client: {image: busybox, network_mode: host, environment: [DB_HOST=db]}
    db: {image: busybox, container_name: postgres, tmpfs: ["/run:exec,uid=7"]}
names:
  services:
    api: {image: busybox, container_name: bank_api, networks: [shared]}
    web: {image: busybox, container_name: shop.example.com, links: ["api:backend"], networks: [shared]}
  networks: {shared: {external: true}}
shipped-build-output:
  services:
    app: {image: busybox, volumes: ["./app.jar:/app.jar"]}
