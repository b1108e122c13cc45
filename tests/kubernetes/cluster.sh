# shellcheck shell=bash disable=SC2154 # scripts/kubernetes sets the options and $state.
# Creates and deletes the cluster of scripts/kubernetes. Node 1 runs the control plane, and node 3
# has no pods. Every node sees $state/shared as /shared.

readonly NODES=(1 2 3)
# /24 prefixes. Host 100 of the LAN is the nodes' default gateway, and the external client.
readonly LAN=10.198.0 SERVICES=10.96.0
readonly POD_PREFIX=10.244
# The guide's commands contain this range, and a ClusterIP in SERVICES.
readonly POD_RANGE=$POD_PREFIX.0.0/16
readonly WAIT_SECONDS=180

# retry COMMAND...: repeats the command until it succeeds.
retry() {
  local deadline=$((SECONDS + WAIT_SECONDS))
  until "$@" >"$state/retry.log" 2>&1; do
    if ((SECONDS >= deadline)); then
      tail -n 5 "$state/retry.log" "$state"/shared/*.log >&2
      fail "timed out waiting for: $*" 'set WEFT_LOGS=DIRECTORY to keep the logs'
    fi
    sleep 0.5
  done
}

namespace() { echo "${state##*/}-$1"; }
on_lan() { ip netns exec "$(namespace lan)" "$@"; }
kubectl() { on_node 1 kubectl "$@"; }

# on_node NODE COMMAND...
on_node() {
  nsenter --target "$(cat "$state/$1/pid")" --mount --net --pid --uts --ipc --cgroup -- \
    env -i HOME=/root KUBECONFIG=/shared/kubeconfig \
    PATH=/usr/local/bin:/usr/sbin:/usr/bin:/tools/bin "${@:2}"
}

# guide_command PREFIX: prints the command of the Kubernetes guide that starts with PREFIX.
guide_command() {
  grep --max-count 1 "^ *$1" docs/guides/kubernetes.md ||
    fail "docs/guides/kubernetes.md has no command \"$1\""
}

# start_daemon NODE NAME COMMAND...: the node's init starts it, so that it is in the node's cgroups.
start_daemon() {
  local node=$1 name=$2
  shift 2
  echo "${*@Q} >>/shared/$node-$name.log 2>&1 </dev/null & echo \$! >/run/$name.pid" |
    on_node "$node" tee /run/commands >/dev/null
}

# kill_daemon NODE NAME: sends SIGKILL, and waits until the process has exited.
kill_daemon() {
  local pid
  pid=$(on_node "$1" cat "/run/$2.pid")
  on_node "$1" kill -KILL "$pid"
  retry on_node "$1" test ! -e "/proc/$pid"
}

# Writes the image of all pods as an archive for `ctr images import`.
write_image() {
  local root=$state/image/root applet digest
  mkdir -p "$root"/{bin,etc,tmp,www/cgi-bin}
  cp "$ROOTFS/usr/bin/busybox" "$root/bin/"
  for applet in $("$root/bin/busybox" --list); do
    [[ -e $root/bin/$applet ]] || ln -s busybox "$root/bin/$applet"
  done
  echo root:x:0:0::/:/bin/sh >"$root/etc/passwd"
  echo ok >"$root/www/index.html"
  head -c 1000000 /dev/zero >"$root/www/large"
  cat >"$root/www/cgi-bin/who" <<'END'
#!/bin/sh
printf 'Content-Type: text/plain\r\n\r\n'
echo "$(hostname) $REMOTE_ADDR"
END
  cat >"$root/www/cgi-bin/stream" <<'END'
#!/bin/sh
printf 'Content-Type: application/octet-stream\r\n\r\n'
head -c 50000000 /dev/zero
END
  chmod +x "$root"/www/cgi-bin/*
  tar -C "$root" -cf "$state/image/layer.tar" .
  read -r digest _ < <(sha256sum "$state/image/layer.tar")
  cat >"$state/image/config.json" <<END
{"architecture": "$(dpkg --print-architecture)", "os": "linux",
 "config": {"Env": ["PATH=/bin"], "Entrypoint": ["sleep", "inf"]},
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$digest"]}}
END
  echo '[{"Config": "config.json", "RepoTags": ["localhost/busybox:1"], "Layers": ["layer.tar"]}]' \
    >"$state/image/manifest.json"
  tar -C "$state/image" -cf "$state/shared/image.tar" manifest.json config.json layer.tar
}

# Writes the files that each node copies into its root file system.
write_node_files() {
  local root=$state/node-files plugins=/usr/lib/cni
  [[ -x $plugins/host-local ]] || plugins=/opt/cni/bin
  mkdir -p "$root"/{etc/weft,opt/cni/bin,usr/local/bin}
  cp "$plugins"/{loopback,portmap,bridge,host-local} "$root/opt/cni/bin/"
  cp -r "$state/image/root/www" "$root/"
  echo "nameserver $LAN.100" >"$root/etc/resolv.conf"
  echo '127.0.0.1 localhost' >"$root/etc/hosts"
  echo "fast_path = $fast_path" >"$root/etc/weft/weft.toml"
  [[ $network != weft ]] || cp "$WEFT" "$root/usr/local/bin/weft"
}

write_configuration() {
  local shared=$state/shared token
  token=$(openssl rand -hex 16)
  openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj /CN=test \
    -addext "subjectAltName=IP:$LAN.1,IP:$SERVICES.1" \
    -keyout "$shared/key.pem" -out "$shared/cert.pem" 2>"$shared/openssl.log"
  echo "$token,admin,1,system:masters" >"$shared/tokens.csv"
  cat >"$shared/kubeconfig" <<END
apiVersion: v1
kind: Config
current-context: test
contexts: [{name: test, context: {cluster: test, user: test}}]
users: [{name: test, user: {token: "$token"}}]
clusters:
- {name: test, cluster: {server: "https://$LAN.1:6443", certificate-authority: /shared/cert.pem}}
END
  cat >"$shared/kubelet.yaml" <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication:
  anonymous: {enabled: false}
  webhook: {enabled: false}
  x509: {clientCAFile: /shared/cert.pem}
authorization: {mode: AlwaysAllow}
cgroupDriver: cgroupfs
cgroupsPerQOS: false
enforceNodeAllocatable: []
protectKernelDefaults: true
oomScoreAdj: 0
failSwapOn: false
localStorageCapacityIsolation: false
imageGCHighThresholdPercent: 100
evictionHard: {memory.available: 1Mi}
clusterDNS: [$SERVICES.10]
clusterDomain: cluster.local
END
  cat >"$shared/containerd.toml" <<END
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/busybox:1"
restrict_oom_score_adj = true
disable_apparmor = true
[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "/opt/cni/bin"
conf_dir = "/etc/cni/net.d"
END
}

create_lan() {
  ip netns add "$(namespace lan)"
  on_lan sysctl -qw net.ipv4.ip_forward=0 net.bridge.bridge-nf-call-iptables=0
  on_lan ip link add name lan up type bridge
  on_lan ip address add "$LAN.100/24" dev lan
}

create_node() {
  local node=$1 netns
  netns=$(namespace "$node")
  mkdir "$state/$node"
  ip netns add "$netns"
  on_lan ip link add "node$node" up master lan type veth peer name eth0 netns "$netns"
  ip -n "$netns" -batch - <<END
link set lo up
link set eth0 up
address add $LAN.$node/24 dev eth0
route add default via $LAN.100
END
  ip netns exec "$netns" sysctl -qw net.ipv4.ip_forward=1 net.bridge.bridge-nf-call-iptables=1
  setsid --fork tests/kubernetes/node "$state" "$node" "$ROOTFS" "$TOOLS" \
    </dev/null >"$state/shared/$node-init.log" 2>&1
  retry on_node "$node" test -p /run/commands
  start_daemon "$node" containerd containerd --config /shared/containerd.toml
  start_daemon "$node" httpd busybox httpd -f -p 0.0.0.0:8000 -h /www
}

start_control_plane() {
  local common=(--kubeconfig /shared/kubeconfig --leader-elect=false --secure-port 0)
  local cert=/shared/cert.pem key=/shared/key.pem
  start_daemon 1 etcd etcd --data-dir /run/etcd --log-level warn
  start_daemon 1 apiserver kube-apiserver --etcd-servers http://127.0.0.1:2379 \
    --advertise-address "$LAN.1" --service-cluster-ip-range "$SERVICES.0/24" \
    --tls-cert-file "$cert" --tls-private-key-file "$key" \
    --token-auth-file /shared/tokens.csv --authorization-mode RBAC \
    --service-account-issuer test --service-account-key-file "$cert" \
    --service-account-signing-key-file "$key" \
    --kubelet-client-certificate "$cert" --kubelet-client-key "$key" \
    --kubelet-preferred-address-types InternalIP
  retry kubectl get --raw /readyz
  start_daemon 1 controller-manager kube-controller-manager "${common[@]}" \
    --root-ca-file "$cert" --service-account-private-key-file "$key"
  start_daemon 1 scheduler kube-scheduler "${common[@]}"
}

start_agent() {
  start_daemon "$1" weft weft agent
  retry on_node "$1" weft status
}

install_weft() {
  local node=$1 install
  install=$(guide_command 'weft cni install')
  start_agent "$node"
  if ((node == 1)); then
    on_node 1 weft init
  else
    on_node 1 weft token | on_node "$node" weft join "$LAN.1"
  fi
  on_node "$node" sh -c "$install"
}

install_bridge() {
  local node=$1 peer
  for peer in "${NODES[@]}"; do
    ((peer == node)) || on_node "$node" ip route add "$POD_PREFIX.$peer.0/24" via "$LAN.$peer"
  done
  on_node "$node" iptables -t nat -A POSTROUTING -s "$POD_RANGE" ! -d "$POD_RANGE" \
    -m iprange ! --dst-range "$LAN.1-$LAN.99" -j MASQUERADE
  on_node "$node" tee /etc/cni/net.d/10-bridge.conflist <<END
{"cniVersion": "1.0.0", "name": "control", "plugins": [
  {"type": "bridge", "isDefaultGateway": true, "hairpinMode": true,
   "ipam": {"type": "host-local", "subnet": "$POD_PREFIX.$node.0/24"}},
  {"type": "portmap", "capabilities": {"portMappings": true}}]}
END
}

start_kubelet() {
  retry on_node "$1" ctr version
  on_node "$1" ctr --namespace k8s.io images import /shared/image.tar >/dev/null
  start_daemon "$1" kubelet kubelet --config /shared/kubelet.yaml \
    --kubeconfig /shared/kubeconfig --node-ip "$LAN.$1"
}

start_proxy() {
  retry kubectl get node "node$1"
  start_daemon "$1" proxy kube-proxy --kubeconfig /shared/kubeconfig --proxy-mode "$proxy_mode" \
    --cluster-cidr "$POD_RANGE" --conntrack-max-per-core 0 --oom-score-adj 0
}

create_cluster() {
  local node
  mkdir "$state/shared"
  write_image
  write_node_files
  write_configuration
  say 'creating the nodes'
  create_lan
  for node in "${NODES[@]}"; do create_node "$node"; done
  say 'starting the control plane'
  start_control_plane
  say 'installing the pod network'
  for node in "${NODES[@]}"; do
    "install_$network" "$node" >>"$state/shared/$node-network.log"
    start_kubelet "$node"
  done
  say 'waiting for the nodes'
  for node in "${NODES[@]}"; do start_proxy "$node"; done
  retry kubectl wait --for condition=Ready node --all
  retry kubectl get serviceaccount default
}

delete_node() {
  local directory=$state/$1 pid cgroup
  [[ -d $directory ]] || return 0
  # A node that is still booting has not created all of its cgroups yet.
  for _ in {1..25}; do [[ -s $directory/pid ]] || sleep 0.2; done
  if [[ -f $directory/cgroups ]]; then
    while read -r cgroup; do
      for _ in {1..100}; do
        pid=$(cat "$directory/pid" 2>/dev/null)
        # Killing init kills the whole PID namespace. The cgroup rules out a reused PID.
        ! grep -qsx "$pid" "$cgroup/cgroup.procs" || kill -KILL "$pid" 2>/dev/null
        find "$cgroup" -depth -type d -delete 2>/dev/null && break
        sleep 0.2
      done
      [[ ! -d $cgroup ]] || say "cannot delete the cgroup $cgroup"
    done <"$directory/cgroups"
  fi
  ip netns delete "$(namespace "$1")"
}

delete_cluster() {
  local node
  set +e
  trap '' INT TERM HUP PIPE
  say 'deleting the cluster'
  for node in "${NODES[@]}"; do delete_node "$node"; done
  ip netns delete "$(namespace lan)"
  if [[ ${WEFT_LOGS:-} ]]; then
    mkdir -p "$WEFT_LOGS" && cp "$state"/shared/*.log "$WEFT_LOGS/"
  fi
  rm -rf --one-file-system "$state"
}
