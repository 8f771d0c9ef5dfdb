# Overrides of the example for `flota simulate`.
services:
  calculator:
    deploy:
      replicas: 6
  persistence:
    deploy:
      # All simulated nodes are workers.
      placement: !reset null
