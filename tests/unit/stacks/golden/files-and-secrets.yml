services:
  app:
    configs:
    - source: page
    - gid: "33"
      mode: "0444"
      source: page
      target: /srv/index.html
      uid: "33"
    environment:
      FROM_SHELL: mine
      HASH: a#b
      LEVEL: debug
      NAME: Flota "swarm"
      NESTED: a b
      NOT_SET_ANYWHERE: null
      PLAIN: a b
      RAW: '"quoted" $$HOME # all of it'
      SINGLE: Flota "swarm" is literal
      SQ: $$NAME
    image: example/app
    labels:
      owner: nobody
      team: override
    networks:
      default: {}
    secrets:
    - source: token
    - mode: "0440"
      source: cert
      target: server.pem
    - source: elsewhere
      target: /etc/elsewhere
networks:
  default: {}
secrets:
  cert:
    file: FILES/raw.env
    labels:
      a: b
    name: certificate_v2
  elsewhere:
    external: true
    name: vault-elsewhere
  token:
    environment: FROM_SHELL
configs:
  page:
    file: FILES/page.html
