services:
  db:
    image: postgres:15
    networks:
      internal: {}
    shm_size: "268435456"
    volumes:
    - source: pg
      target: /var/lib/postgresql/data
      type: volume
  redis:
    image: redis:7
    networks:
      internal: {}
    volumes:
    - source: redis
      target: /data
      type: volume
  sidekiq:
    command:
    - bundle
    - exec
    - sidekiq
    deploy:
      labels:
        queue: default
      replicas: 2
    dns:
    - 9.9.9.9
    - 149.112.112.112
    environment:
      DB_HOST: db
      FROM_SHELL: null
      HASH: a#b
      LEVEL: info
      NAME: Flota "swarm"
      NESTED: a b
      PLAIN: a b
      RAILS_LOG_TO_STDOUT: "1"
      REDIS_HOST: redis
      SINGLE: Flota "swarm" is literal
      SQ: $$NAME
    extra_hosts:
    - relay.example.com=203.0.113.7
    image: ghcr.io/mastodon/mastodon:v4.3.0
    networks:
      external: {}
      internal: {}
    volumes:
    - source: /mnt/nfs/mastodon
      target: /mastodon/public/system
      type: bind
  streaming:
    command:
    - node
    - ./streaming/index.js
    dns:
    - 9.9.9.9
    - 149.112.112.112
    environment:
      DB_HOST: db
      FROM_SHELL: null
      HASH: a#b
      LEVEL: info
      NAME: Flota "swarm"
      NESTED: a b
      PLAIN: a b
      RAILS_LOG_TO_STDOUT: "1"
      REDIS_HOST: redis
      SINGLE: Flota "swarm" is literal
      SQ: $$NAME
    extra_hosts:
    - relay.example.com=203.0.113.7
    image: ghcr.io/mastodon/mastodon-streaming:v4.3.0
    networks:
      external: {}
      internal: {}
    ports:
    - mode: ingress
      protocol: tcp
      published: "4000"
      target: 4000
    volumes:
    - source: /mnt/nfs/mastodon
      target: /mastodon/public/system
      type: bind
  web:
    command:
    - bundle
    - exec
    - puma
    - -C
    - config/puma.rb
    deploy:
      replicas: 2
      update_config:
        order: start-first
    dns:
    - 9.9.9.9
    - 149.112.112.112
    environment:
      DB_HOST: db
      FROM_SHELL: null
      HASH: a#b
      LEVEL: info
      NAME: Flota "swarm"
      NESTED: a b
      PLAIN: a b
      RAILS_LOG_TO_STDOUT: "1"
      REDIS_HOST: redis
      SINGLE: Flota "swarm" is literal
      SQ: $$NAME
    extra_hosts:
    - relay.example.com=203.0.113.7
    healthcheck:
      test:
      - CMD-SHELL
      - curl -s --noproxy localhost localhost:3000/health | grep -q 'OK' || exit 1
      timeout: 3s
    image: ghcr.io/mastodon/mastodon:v4.3.0
    networks:
      external: {}
      internal: {}
    ports:
    - mode: ingress
      protocol: tcp
      published: "3000"
      target: 3000
    volumes:
    - source: /mnt/nfs/mastodon
      target: /mastodon/public/system
      type: bind
networks:
  external: {}
  internal:
    internal: true
volumes:
  pg: {}
  redis: {}
  search: {}
x-mastodon:
  dns:
  - 9.9.9.9
  - 149.112.112.112
  env_file:
  - path: app.env
  - path: not-there.env
    required: false
  environment:
  - DB_HOST=db
  - REDIS_HOST=redis
  - RAILS_LOG_TO_STDOUT=1
  extra_hosts:
  - relay.example.com:203.0.113.7
  image: ghcr.io/mastodon/mastodon:v4.3.0
  networks:
  - internal
  - external
  volumes:
  - /mnt/nfs/mastodon:/mastodon/public/system
