services:
  a:
    image: a
    networks:
      default: {}
    ports:
    - mode: ingress
      protocol: tcp
      target: 3000
    - mode: ingress
      protocol: tcp
      target: 3001
    - mode: ingress
      protocol: tcp
      target: 3002
    - mode: ingress
      protocol: tcp
      target: 3003
    - mode: ingress
      protocol: tcp
      published: "8000"
      target: 8000
    - mode: ingress
      protocol: tcp
      published: "9090"
      target: 8080
    - mode: ingress
      protocol: tcp
      published: "9091"
      target: 8081
    - host_ip: 127.0.0.1
      mode: ingress
      protocol: tcp
      published: "8001"
      target: 8001
    - host_ip: ::1
      mode: ingress
      protocol: tcp
      published: "6001"
      target: 6001
    - mode: ingress
      protocol: udp
      published: "6060"
      target: 6060
    - mode: ingress
      protocol: sctp
      published: "5000"
      target: 5000
    - mode: ingress
      protocol: tcp
      target: 22
    - app_protocol: dns
      mode: host
      name: admin
      protocol: udp
      published: "7000"
      target: 7000
  b:
    deploy:
      endpoint_mode: vip
    image: b
    networks:
      default: {}
    ports:
    - mode: ingress
      protocol: tcp
      published: "8443"
      target: 443
networks:
  default: {}
