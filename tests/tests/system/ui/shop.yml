# Each container serves HTTP, and keeps requesting a file from the servers in its command.
x-service: &service
  image: weft-test:1
  stop_signal: SIGKILL
  entrypoint:
    - sh
    - -c
    - |
      httpd -h /etc -p "$$0"
      while sleep 2; do
        for server; do timeout 2 wget -qO /dev/null "http://$$server/hostname"; done
      done
services:
  proxy: {<<: *service, command: "80 web:3000 api:8000", labels: {weft.publish: "8080:80"}}
  admin: {<<: *service, command: "80 api:8000", ports: ["9000:80"]}
  web: {<<: *service, command: "3000 cache:6379"}
  api: {<<: *service, command: "8000 cache:6379 db:5432 queue:5672"}
  worker: {<<: *service, command: "80 db:5432 queue:5672"}
  cache: {<<: *service, command: "6379"}
  queue: {<<: *service, command: "5672"}
  db: {<<: *service, command: "5432", container_name: primary}
networks:
  default: {name: shop, external: true}
