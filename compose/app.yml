# An example application. Use the same file on two Docker hosts that each run a Weft agent:
#
#   on engine 1:  docker compose -f app.yml up -d server
#   on engine 2:  docker compose -f app.yml up -d client
#
# (Use `docker-compose` with Compose 1.) Each engine creates its own Docker network; `network: blue`
# and the subnet map both to the same Weft network. Set both drivers: without Weft's IPAM driver,
# each engine would allocate addresses independently.
#
# Build the images with `compose/images` on each engine. If the cluster already has a network `blue`
# with a different subnet, choose another name in `driver_opts` below.
#
# The services resolve each other by name, on either engine.

services:
  server:
    image: weft-busybox:latest
    command: ["httpd", "-f", "-p", "80", "-h", "/etc"]
    networks: { blue: { ipv4_address: 10.7.0.80 } }

  client:
    image: weft-busybox:latest
    command: ["sh", "-c", "while sleep 1; do wget -q -O - http://server/hostname; done"]
    networks: { blue: { ipv4_address: 10.7.0.81 } }

networks:
  blue:
    driver: weft
    driver_opts: { network: blue }
    ipam:
      driver: weft
      config: [{ subnet: 10.7.0.0/24 }]
