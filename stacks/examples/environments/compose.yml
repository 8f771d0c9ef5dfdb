# One file for production, staging and previews: docs/guides/environments.md.
x-resources: &resources
  reservations: {cpus: "${CPUS:?}", memory: "${MEMORY:?}"}
  limits: {memory: "${MEMORY:?}"}

services:
  web:
    image: ${IMAGE:?}:${TAG:?}
    environment:
      DATABASE_HOST: db
      DATABASE_PASSWORD_FILE: /run/secrets/db
    secrets: [db]
    depends_on: [db]
    deploy:
      replicas: ${REPLICAS:?}
      update_config: {order: start-first}
      resources: *resources
    x-flota:
      routes: ["${SITE:?},port=8080"]
  db:
    image: postgres:17
    environment:
      POSTGRES_PASSWORD_FILE: /run/secrets/db
    secrets: [db]
    volumes: ["data:/var/lib/postgresql/data"]
    deploy:
      resources: *resources

volumes:
  data:

secrets:
  db: {x-generate: true}
