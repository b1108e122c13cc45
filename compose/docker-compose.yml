# Three nodes with one workload each. `compose/run` starts, tests and removes this environment.
#
# host-*  represents a host. It holds a network namespace that is connected to the underlay and
#         outlives the agent, as on a real host.
# node-*  is the host's agent. It runs in that namespace with the minimum capabilities.
# web-*   is a workload: a container without a Docker network. `compose/up` attaches it to
#         the Weft network `blue` with `weft attach --pid`.

x-host: &host
  image: ${WEFT_BUSYBOX_IMAGE:-weft-busybox:latest}
  command: ["sleep", "infinity"]
  stop_signal: SIGKILL
  cap_drop: [ALL]

x-node: &node
  # Weft's image with `wireguard-go`. If the kernel has WireGuard, Weft's own image is enough, and
  # the agent needs no device.
  image: ${WEFT_NODE_IMAGE:-weft-node:latest}
  devices: [/dev/net/tun]
  # `weft attach --pid` takes PIDs of the host.
  pid: host
  cap_drop: [ALL]
  # docs/design/security.md explains the capabilities.
  cap_add: [NET_ADMIN, NET_RAW, SYS_ADMIN, SYS_PTRACE, DAC_OVERRIDE, NET_BIND_SERVICE]
  # Pinning a namespace needs a mount, which the default AppArmor profile forbids.
  security_opt: ["apparmor:unconfined"]
  stop_grace_period: 10s
  healthcheck:
    test: ["CMD", "/bin/weft", "status"]
    interval: 1s
    timeout: 5s
    retries: 30

x-web: &web
  image: ${WEFT_BUSYBOX_IMAGE:-weft-busybox:latest}
  command: ["sleep", "infinity"]
  stop_signal: SIGKILL
  network_mode: none

services:
  host-a:
    <<: *host
    hostname: node-a
    networks: { underlay: { ipv4_address: 198.51.100.11 } }
  host-b:
    <<: *host
    hostname: node-b
    networks: { underlay: { ipv4_address: 198.51.100.12 } }
  host-c:
    <<: *host
    hostname: node-c
    networks: { underlay: { ipv4_address: 198.51.100.13 } }

  node-a:
    <<: *node
    network_mode: service:host-a
    environment:
      WEFT_INIT: "true"
      WEFT_NAME: node-a
      WEFT_ADVERTISE: 198.51.100.11
    volumes:
      - data-a:/var/lib/weft
      - "${WEFT_COMPOSE_RUN:-/run/weft-compose}/a:/run/weft:rshared"
    depends_on: [host-a]
  node-b:
    <<: *node
    network_mode: service:host-b
    environment:
      WEFT_JOIN: host-a
      WEFT_TOKEN_FILE: /etc/weft/token
      WEFT_NAME: node-b
      WEFT_ADVERTISE: 198.51.100.12
    volumes:
      - data-b:/var/lib/weft
      - token:/etc/weft:ro
      - "${WEFT_COMPOSE_RUN:-/run/weft-compose}/b:/run/weft:rshared"
    depends_on:
      host-b: { condition: service_started }
      invitation: { condition: service_started }
  node-c:
    <<: *node
    network_mode: service:host-c
    environment:
      WEFT_JOIN: host-a
      WEFT_TOKEN_FILE: /etc/weft/token
      WEFT_NAME: node-c
      WEFT_ADVERTISE: 198.51.100.13
    volumes:
      - data-c:/var/lib/weft
      - token:/etc/weft:ro
      - "${WEFT_COMPOSE_RUN:-/run/weft-compose}/c:/run/weft:rshared"
    depends_on:
      host-c: { condition: service_started }
      invitation: { condition: service_started }

  # Writes the secret join token to the volume that the joining nodes read, then exits.
  invitation:
    image: ${WEFT_IMAGE:-weft:latest}
    command: ["token", "-o", "/etc/weft/token"]
    network_mode: none
    cap_drop: [ALL]
    healthcheck: { disable: true }
    volumes:
      - token:/etc/weft
      - "${WEFT_COMPOSE_RUN:-/run/weft-compose}/a:/run/weft"
    depends_on:
      node-a: { condition: service_healthy }

  web-a: *web
  web-b: *web
  web-c: *web
  # Initially unattached; the `partition` scenario attaches them.
  extra-a: *web
  extra-c: *web

volumes:
  data-a:
  data-b:
  data-c:
  token:

networks:
  underlay:
    internal: true
    ipam:
      config: [{ subnet: 198.51.100.0/24 }]
