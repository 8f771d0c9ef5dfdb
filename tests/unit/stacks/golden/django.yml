name: shop
services:
  beat:
    command:
    - celery
    - -A
    - shop
    - beat
    - -s
    - /tmp/beat
    deploy:
      replicas: 1
      update_config:
        order: stop-first
    environment:
      DATABASE_URL: postgres://shop@db/shop
      FROM_SHELL: null
      HASH: a#b
      LEVEL: info
      NAME: Flota "swarm"
      NESTED: a b
      PLAIN: a b
      REDIS_URL: redis://cache:6379/0
      SECRET_KEY_FILE: /run/secrets/django
      SINGLE: Flota "swarm" is literal
      SQ: $$NAME
    image: registry.example.com/shop/app:latest
    init: true
    networks:
      inner: {}
    read_only: true
    secrets:
    - mode: "0440"
      source: django
      target: django
    tmpfs:
    - /tmp:size=64m,mode=1777
    user: 10001:10001
  cache:
    command:
    - redis-server
    - --save
    - ""
    - --maxmemory
    - 128mb
    - --maxmemory-policy
    - allkeys-lru
    image: redis:7
    networks:
      inner: {}
    sysctls:
      net.core.somaxconn: "1024"
  db:
    deploy:
      placement:
        constraints:
        - node.labels.db==1
    environment:
      POSTGRES_HOST_AUTH_METHOD: trust
      POSTGRES_USER: shop
    healthcheck:
      interval: 5s
      retries: 10
      test:
      - CMD-SHELL
      - pg_isready -U shop
    image: postgres:16
    networks:
      inner: {}
    volumes:
    - source: pg
      target: /var/lib/postgresql/data
      type: volume
  migrate:
    command:
    - python
    - manage.py
    - migrate
    - --noinput
    depends_on:
      db:
        condition: service_healthy
        required: true
    deploy:
      mode: replicated-job
      restart_policy:
        condition: on-failure
        max_attempts: 3
    environment:
      DATABASE_URL: postgres://shop@db/shop
      FROM_SHELL: null
      HASH: a#b
      LEVEL: info
      NAME: Flota "swarm"
      NESTED: a b
      PLAIN: a b
      REDIS_URL: redis://cache:6379/0
      SECRET_KEY_FILE: /run/secrets/django
      SINGLE: Flota "swarm" is literal
      SQ: $$NAME
    image: registry.example.com/shop/app:latest
    init: true
    networks:
      inner: {}
    read_only: true
    secrets:
    - mode: "0440"
      source: django
      target: django
    tmpfs:
    - /tmp:size=64m,mode=1777
    user: 10001:10001
  web:
    command:
    - gunicorn
    - shop.wsgi
    - --bind
    - 0.0.0.0:8000
    - --workers
    - "4"
    depends_on:
      migrate:
        condition: service_completed_successfully
        required: true
    deploy:
      replicas: 4
      rollback_config:
        order: stop-first
        parallelism: 0
      update_config:
        failure_action: rollback
        max_failure_ratio: "0.1"
        monitor: 30s
        order: start-first
        parallelism: 2
    environment:
      DATABASE_URL: postgres://shop@db/shop
      FROM_SHELL: null
      HASH: a#b
      LEVEL: info
      NAME: Flota "swarm"
      NESTED: a b
      PLAIN: a b
      REDIS_URL: redis://cache:6379/0
      SECRET_KEY_FILE: /run/secrets/django
      SINGLE: Flota "swarm" is literal
      SQ: $$NAME
    healthcheck:
      test:
      - CMD
      - python
      - -c
      - import urllib.request as u; u.urlopen('http://localhost:8000/health')
    image: registry.example.com/shop/app:latest
    init: true
    networks:
      inner:
        aliases:
        - app
      outer: {}
    ports:
    - mode: ingress
      protocol: tcp
      published: "80"
      target: 8000
    read_only: true
    secrets:
    - mode: "0440"
      source: django
      target: django
    tmpfs:
    - /tmp:size=64m,mode=1777
    user: 10001:10001
  worker:
    command:
    - celery
    - -A
    - shop
    - worker
    - --concurrency=2
    deploy:
      replicas: 3
      resources:
        limits:
          cpus: "1"
          memory: "536870912"
    environment:
      DATABASE_URL: postgres://shop@db/shop
      FROM_SHELL: null
      HASH: a#b
      LEVEL: info
      NAME: Flota "swarm"
      NESTED: a b
      PLAIN: a b
      REDIS_URL: redis://cache:6379/0
      SECRET_KEY_FILE: /run/secrets/django
      SINGLE: Flota "swarm" is literal
      SQ: $$NAME
    image: registry.example.com/shop/app:latest
    init: true
    networks:
      inner: {}
    read_only: true
    secrets:
    - mode: "0440"
      source: django
      target: django
    stop_grace_period: 5m0s
    stop_signal: SIGTERM
    tmpfs:
    - /tmp:size=64m,mode=1777
    user: 10001:10001
networks:
  inner:
    internal: true
  outer: {}
volumes:
  pg:
    driver: local
secrets:
  django:
    file: FILES/app.labels
x-app:
  env_file:
  - app.env
  environment:
    DATABASE_URL: postgres://shop@db/shop
    REDIS_URL: redis://cache:6379/0
    SECRET_KEY_FILE: /run/secrets/django
  image: registry.example.com/shop/app:${TAG:-latest}
  init: true
  networks:
  - inner
  read_only: true
  secrets:
  - mode: 288
    source: django
    target: django
  tmpfs:
  - /tmp:size=64m,mode=1777
  user: 10001:10001
