services:
  mirror:
    deploy:
      mode: global
      placement:
        constraints:
        - node.role != manager
    environment:
      REGISTRY_PROXY_REMOTEURL: https://mirror.example.org
    image: registry:2
    networks:
      default: {}
  registry:
    deploy:
      placement:
        constraints:
        - node.hostname==m1
        - node.platform.arch == amd64
    environment:
      "N": "1_000"
      PORT: "0440"
      RATIO: "1e3"
      REGISTRY_HTTP_SECRET: "0x1F"
      REGISTRY_STORAGE_DELETE_ENABLED: "true"
    image: registry:2
    networks:
      default: {}
    ports:
    - mode: ingress
      protocol: tcp
      published: "5000"
      target: 5000
    volumes:
    - bind:
        create_host_path: true
      source: FILES/registry
      target: /var/lib/registry
      type: bind
    - target: /anonymous
      type: volume
networks:
  default: {}
# Warning: FILES/registry.yml:6: service registry: each task gets a new anonymous volume at /anonymous, so an update does not keep its data (to keep it, give the volume a name)
