services:
  infer:
    deploy:
      replicas: 2
      resources:
        limits:
          cpus: "0.5"
          memory: "536870912"
          pids: 100
        reservations:
          memory: "268435456"
    gpus: all
    image: example/infer
    mem_swappiness: 10
    memswap_limit: "1073741824"
    networks:
      default: {}
    oom_score_adj: -500
    platform: linux/amd64
  train:
    deploy:
      resources:
        reservations:
          devices:
          - capabilities:
            - gpu
            count: 1
            driver: nvidia
          generic_resources:
          - discrete_resource_spec:
              kind: gpu
              value: 2
          - discrete_resource_spec:
              kind: ssd
              value: 1
    gpus: all
    image: example/train
    networks:
      default: {}
    runtime: nvidia
networks:
  default: {}
# Warning: FILES/gpu.yml:12: deploy.resources.reservations.devices (train) is ignored: another key sets the number of GPUs
