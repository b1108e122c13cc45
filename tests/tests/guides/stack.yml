# Traefik, a web service and Redis. The test replaces MODE, and appends the guide's network block.
version: "3.8"
x-programs: &programs
  - /usr:/usr:ro
  - /var/cache/weft/runtimes/stack:/var/cache/weft/runtimes/stack:ro
  - /run/docker.sock:/var/run/docker.sock
services:
  traefik:
    image: busybox
    command:
      - /var/cache/weft/runtimes/stack/bin/traefik
      - --global.checkNewVersion=false
      - --entryPoints.http.address=:80
      - --providers.swarm.exposedByDefault=false
      - --providers.swarm.refreshSeconds=1
    volumes: *programs
    ports: [{target: 80, published: 80, mode: host}]
    deploy:
      endpoint_mode: MODE
      placement: {constraints: [node.hostname == h2]}
  web:
    image: busybox
    command:
      - sh
      - -c
      - |
        mkdir -p /www/cgi-bin && cat >/www/cgi-bin/who <<'END' && chmod +x /www/cgi-bin/who
        #!/bin/sh
        hits=$$(printf 'INCR hits\r\nQUIT\r\n' | nc -w 2 redis 6379 | grep '^:')
        [ "$$hits" ] || echo 'Status: 503'
        echo
        echo "$$(hostname) $$hits"
        END
        exec httpd -f -h /www
    deploy:
      mode: global
      endpoint_mode: MODE
      labels:
        traefik.enable: "true"
        traefik.http.routers.web.rule: PathPrefix(`/`)
        traefik.http.services.web.loadbalancer.server.port: "80"
  redis:
    image: busybox
    command: [/var/cache/weft/runtimes/stack/bin/redis-server, --protected-mode, "no", --save, ""]
    volumes: *programs
    deploy:
      endpoint_mode: MODE
      placement: {constraints: [node.hostname != h2]}
