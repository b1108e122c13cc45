# shellcheck shell=bash disable=SC2154 # The other files of scripts/kubernetes set the variables.
# The checks of scripts/kubernetes. Web servers respond with their name and the client's address.

passed=0 failed=0

# check TITLE PATTERN COMMAND...: passes if the command's output matches the glob pattern.
check() {
  local title=$1 pattern=$2 output verdict=ok
  shift 2
  output=$("$@" 2>"$state/check.log") || true
  # shellcheck disable=SC2053 # The pattern is a glob.
  if [[ $output == $pattern ]]; then
    passed=$((passed + 1))
  else
    failed=$((failed + 1)) verdict=FAIL
  fi
  printf '%-4s %2d %-54s %s\n' "$verdict" $((passed + failed)) "$title" "${output:-(no response)}"
  [[ $verdict == ok ]] || { echo "expected: $pattern" && cat "$state/check.log"; } | sed 's/^/\t/'
}

# run_from CLIENT COMMAND...: CLIENT is a pod, a node such as `node1`, or `external`.
run_from() {
  case $1 in
    external) on_lan "${@:2}" ;;
    node[0-9]) on_node "${1#node}" "${@:2}" ;;
    *) in_pod "$@" ;;
  esac
}

# get CLIENT ADDRESS [PATH]
get() { run_from "$1" timeout 6 busybox wget -Y off -qO- "http://$2/${3:-cgi-bin/who}"; }

download_size() { get "$1" "$2" large | wc -c; }

get_through_api() {
  kubectl --request-timeout 6s get --raw "/api/v1/namespaces/default/pods/$1:80/proxy/cgi-bin/who"
}

resolve_service() {
  kubectl exec "$1" -- timeout 6 nslookup -type=a web2.default.svc.cluster.local |
    sed -n 's/^Address: //p'
}

# Prints the size of the UDP response for `large.test`. busybox has no UDP client that accepts a
# large datagram, so bash sends the query, with an EDNS buffer size of 4096.
large_dns_response() {
  local header='\x00\x01\x01\x00\x00\x01\x00\x00\x00\x00\x00\x01'
  local question='\x05large\x04test\x00\x00\x01\x00\x01'
  local edns='\x00\x00\x29\x10\x00\x00\x00\x00\x00\x00\x00'
  run_from "$1" bash -c "exec 3<>/dev/udp/$SERVICES.10/53 && printf '$header$question$edns' >&3 &&
    timeout 6 dd bs=4096 count=1 status=none <&3" | wc -c
}

# At 1 Mbit/s, 750 kB pass before the request times out. Without a limit, all 50 MB pass.
bandwidth_verdict() {
  local bytes
  bytes=$(get "$1" "$2" cgi-bin/stream | wc -c) || true
  if ((bytes > 50000 && bytes < 5000000)); then
    echo "limited: $bytes bytes"
  else
    echo "$bytes bytes"
  fi
}

count_pods_in_range() { printf '%s\n' "${pod_ip[@]}" | grep -c "^$POD_PREFIX\."; }

listening_sockets() { in_pod "$1" ss -Hlntu | awk '{ print $1, $5 }' | paste -sd ' '; }

check_pods_and_nodes() {
  local client=${pod_ip[client]}
  check 'pod to pod, same node' "web1 $client" get client "${pod_ip[web1]}"
  check 'pod to pod, other node' "web2 $client" get client "${pod_ip[web2]}"
  check 'node to local pod' 'web1 *' get node1 "${pod_ip[web1]}"
  check 'node to remote pod' 'web2 *' get node1 "${pod_ip[web2]}"
  check 'pod to its node, source preserved' "node1 $client" get client "$LAN.1:8000"
  check 'pod to other node' 'node2 *' get client "$LAN.2:8000"
  check 'pod to other node, source preserved' "node2 $client" get client "$LAN.2:8000"
}

check_cluster_ips() {
  local client=${pod_ip[client]}
  check 'pod to ClusterIP, same node' 'web1 *' get client "$SERVICES.11"
  check 'pod to ClusterIP, other node' 'web2 *' get client "$SERVICES.12"
  check 'pod to ClusterIP, same node, source preserved' "web1 $client" get client "$SERVICES.11"
  check 'pod to ClusterIP, other node, source preserved' "web2 $client" get client "$SERVICES.12"
  check 'pod to ClusterIP, other node, 1 MB' 1000000 download_size client "$SERVICES.12"
  check 'pod to its own ClusterIP' 'web1 *' get web1 "$SERVICES.11"
  check "pod to the API server's ClusterIP" ok \
    in_pod web2 kubectl --server "https://$SERVICES.1" --request-timeout 6s get --raw /readyz
  check 'node to ClusterIP, local pod' 'web1 *' get node1 "$SERVICES.11"
  check 'node to ClusterIP, remote pod' 'web2 *' get node1 "$SERVICES.12"
}

check_node_ports() {
  check 'NodePort Cluster, local pod' 'web1 *' get external "$LAN.1:30001"
  check 'NodePort Cluster, remote pod' 'web2 *' get external "$LAN.1:30002"
  check 'NodePort Local, source preserved' "web1 $LAN.100" get external "$LAN.1:30003"
  check 'NodePort Local, no response without a local pod' '' get external "$LAN.2:30003"
  check 'NodePort Local, from a local pod' 'web1 *' get client "$LAN.1:30003"
  check 'hostPort, source preserved' "web1 $LAN.100" get external "$LAN.1:8081"
  check "hostPort, from the node's loopback address" 'web1 *' get node1 127.0.0.1:8081
  check 'hostPort, from a local pod' 'web1 *' get client "$LAN.1:8081"
  check 'hostPort, from a remote pod' "web1 $LAN.1" get web2 "$LAN.1:8081"
}

check_cluster_services() {
  check 'cluster DNS from a pod' "$SERVICES.12" resolve_service client
  check 'API server to local pod' 'web1 *' get_through_api web1
  check 'API server to remote pod' 'web2 *' get_through_api web2
}

check_node_without_pods() {
  check 'node without pods to pod' 'web2 *' get node3 "${pod_ip[web2]}"
  check 'node without pods to ClusterIP' 'web1 *' get node3 "$SERVICES.11"
  check 'NodePort Cluster on a node without pods' 'web2 *' get external "$LAN.3:30002"
  check 'pod to node without pods, source preserved' "node3 ${pod_ip[client]}" \
    get client "$LAN.3:8000"
}

check_fragments() {
  local size='3[0-9][0-9][0-9]'
  check 'fragmented UDP response, ClusterIP, same node' "$size" large_dns_response web2
  check 'fragmented UDP response, ClusterIP, other node' "$size" large_dns_response client
  check 'fragmented UDP response, ClusterIP, to a node' "$size" large_dns_response node3
}

check_pod_settings() {
  check "all pod addresses are in $POD_RANGE" "${#pod_ip[@]}" count_pods_in_range
  check 'pods have no resolver sockets' 'tcp 0.0.0.0:80' listening_sockets client
}

check_bandwidth() {
  check 'egress-bandwidth annotation, to a pod' 'limited: *' \
    bandwidth_verdict client "${pod_ip[limited]}"
  check 'egress-bandwidth annotation, through a ClusterIP' 'limited: *' \
    bandwidth_verdict client "$SERVICES.14"
}

# weft_verdict NODE ARGUMENT...: prints the exit code. A failed check shows the output.
weft_verdict() {
  local code=0
  on_node "$1" weft "${@:2}" >"$state/weft.log" 2>&1 || code=$?
  { echo "\$ weft ${*:2}" && cat "$state/weft.log"; } | tee -a "$state/shared/$1-commands.log" >&2
  echo "exit code $code"
}

check_diagnostics() {
  local node trace
  read -ra trace < <(guide_command 'weft trace')
  check 'weft trace, pod to ClusterIP, same node' 'exit code 0' \
    weft_verdict 1 trace client "$SERVICES.11:80"
  check 'weft trace, pod to ClusterIP, other node' 'exit code 0' weft_verdict 1 "${trace[@]:1}"
  check 'weft trace names the backend of a ClusterIP' '*forwarded the connection, and 10.244.*' \
    on_node 1 weft trace --verbose client "$SERVICES.12:80"
  for node in "${NODES[@]}"; do
    check "weft doctor on node$node" 'exit code 0' weft_verdict "$node" doctor
  done
  check 'weft doctor --cluster' 'ok*' on_node 1 weft doctor --cluster
}

# check_data_path CONDITION
check_data_path() {
  local client=${pod_ip[client]}
  check "$1: pod to ClusterIP, same node" "web1 $client" get client "$SERVICES.11"
  check "$1: pod to ClusterIP, other node" "web2 $client" get client "$SERVICES.12"
  check "$1: node without pods to ClusterIP" 'web2 *' get node3 "$SERVICES.12"
  check "$1: cluster DNS" "$SERVICES.12" resolve_service client
}

check_agent_failure() {
  local node
  for node in "${NODES[@]}"; do kill_daemon "$node" weft; done
  check_data_path 'agents killed'
  for node in "${NODES[@]}"; do start_agent "$node"; done
  check_data_path 'agents restarted'
}

run_checks() {
  say 'running the checks'
  check_pods_and_nodes
  check_cluster_ips
  check_node_ports
  check_cluster_services
  check_node_without_pods
  check_fragments
  check_pod_settings
  if [[ $network == weft ]]; then
    check_bandwidth
    check_diagnostics
    check_agent_failure
  fi
  say "$passed passed, $failed failed"
  ((failed == 0))
}
