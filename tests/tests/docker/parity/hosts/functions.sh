# Functions for the scripts that run on the hosts.

# tunnel NUMBER ENDPOINT ALLOWED_IPS: starts wg-quick, with the keys in /root.
tunnel() {
  mkdir -p /dev/net
  [[ -e /dev/net/tun ]] || mknod /dev/net/tun c 10 200
  cat >/etc/wireguard/wg0.conf <<END
[Interface]
PrivateKey = $(<"key$1")
Address = 100.64.0.$1/24, fd7a::$1/64
ListenPort = 51900
[Peer]
PublicKey = $(wg pubkey <"key$((3 - $1))")
Endpoint = $2:51900
AllowedIPs = $3
END
  systemctl start wg-quick@wg0
}

# resolved SERVER: starts systemd-resolved with this global server.
resolved() {
  printf '%s\n' '[Resolve]' "DNS=$1" FallbackDNS= >/etc/systemd/resolved.conf
  ln -sf /run/systemd/resolve/stub-resolv.conf /etc/resolv.conf
  systemctl start dbus
  systemctl restart systemd-resolved
}

# network NAME NUMBER [FLAG...]: creates a dual-stack network.
network() {
  docker network create --ipv6 --subnet "10.$2.0.0/24" --subnet "fd00:$2::/64" "${@:3}" "$1"
}

weft_network() {
  network "$@" --driver weft --ipam-driver weft --ipam-opt "network=$1" --opt gateway=weft
}

# server NAME NETWORK NUMBER [FLAG...]: runs a container that responds with `ok` on port 80.
server() {
  docker run --detach --name "$1" --network "$2" --ip "10.${3%.*}.0.${3#*.}" \
    --ip6 "fd00:${3%.*}::${3#*.}" "${@:4}" busybox nc -ll -p 80 -e echo ok
  docker inspect --format '{{.State.Pid}}' "$1" >"$1.pid"
}

# fetch ADDRESS PORT [CONTAINER]: prints the server's response, or nothing.
fetch() {
  local enter=()
  [[ -z ${3:-} ]] || enter=(nsenter --net --target "$(<"$3.pid")")
  "${enter[@]}" timeout 2 bash -c "cat </dev/tcp/$1/$2" 2>/dev/null || true
}

# resolve NAME CONTAINER: prints the IPv4 address, or nothing.
resolve() {
  nsenter --net --mount --target "$(<"$2.pid")" /bin/nslookup -type=a "$1." |
    sed -n '/^Name:/,$s/^Address: //p' || true
}
