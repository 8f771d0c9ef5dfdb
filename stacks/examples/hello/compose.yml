# nginx's welcome page, on port 8080 of every node.
services:
  web:
    image: nginx
    ports: ["8080:80"]
    deploy:
      replicas: 2
