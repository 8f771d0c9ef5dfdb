services:
  db:
    command:
    - --default-authentication-plugin=mysql_native_password
    - --max-connections=200
    deploy:
      restart_policy:
        condition: any
    environment:
      MYSQL_DATABASE: wordpress
      MYSQL_ROOT_PASSWORD: somewordpress
    expose:
    - "3306"
    - "33060"
    image: mariadb:11
    networks:
      default: {}
    volumes:
    - source: db_data
      target: /var/lib/mysql
      type: volume
  wordpress:
    container_name: wp
    deploy:
      restart_policy:
        condition: any
    environment:
      WORDPRESS_DB_HOST: db
      WORDPRESS_DB_NAME: wordpress
    image: wordpress:latest
    links:
    - db
    networks:
      default: {}
    ports:
    - mode: ingress
      protocol: tcp
      published: "80"
      target: 80
    volumes:
    - source: wp_data
      target: /var/www/html
      type: volume
networks:
  default: {}
volumes:
  db_data: {}
  wp_data: {}
