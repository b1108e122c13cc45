# shellcheck shell=bash disable=SC2154 # scripts/kubernetes sets $state.
# The pods and Services that the checks of scripts/kubernetes use.

declare -A pod_node pod_ip pod_netns

# web_pod NAME NODE [PORTS] [ANNOTATIONS]
web_pod() {
  cat <<END
---
apiVersion: v1
kind: Pod
metadata: {name: $1, labels: {app: $1}, annotations: {${4:-}}}
spec:
  nodeName: node$2
  containers:
  - name: web
    image: localhost/busybox:1
    imagePullPolicy: Never
    command: [httpd, -f, -p, "0.0.0.0:80", -h, /www]
    ports: [${3:-}]
    readinessProbe: {httpGet: {port: 80}, periodSeconds: 3, timeoutSeconds: 5}
END
}

# CoreDNS reaches the API server by its ClusterIP, and forwards no queries. The name `large.test`
# has so many addresses that the response is fragmented.
write_corefile() {
  cat >"$state/shared/Corefile" <<END
. {
  kubernetes cluster.local
  ready
}
test {
  hosts {
$(printf '    192.0.2.%s large.test\n' {1..200})
  }
}
END
}

dns_pod() {
  cat <<END
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: dns}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: view}
subjects: [{kind: ServiceAccount, name: default, namespace: default}]
---
apiVersion: v1
kind: Pod
metadata: {name: dns, labels: {app: dns}}
spec:
  nodeName: node2
  dnsPolicy: Default
  volumes:
  - {name: binary, hostPath: {path: /tools/bin/coredns}}
  - {name: configuration, hostPath: {path: /shared/Corefile}}
  containers:
  - name: dns
    image: localhost/busybox:1
    imagePullPolicy: Never
    command: [/coredns, -conf, /Corefile]
    volumeMounts:
    - {name: binary, mountPath: /coredns, readOnly: true}
    - {name: configuration, mountPath: /Corefile}
    readinessProbe: {httpGet: {port: 8181, path: /ready}, periodSeconds: 3, timeoutSeconds: 5}
END
}

# service NAME POD LAST-OCTET SPEC
service() {
  cat <<END
---
apiVersion: v1
kind: Service
metadata: {name: $1}
spec: {selector: {app: $2}, clusterIP: $SERVICES.$3, $4}
END
}

manifests() {
  web_pod client 1
  web_pod web1 1 '{containerPort: 80, hostPort: 8081}'
  web_pod web2 2
  web_pod limited 2 '' 'kubernetes.io/egress-bandwidth: 1M'
  dns_pod
  service dns dns 10 'ports: [{port: 53, protocol: UDP}]'
  service web1 web1 11 'type: NodePort, ports: [{port: 80, nodePort: 30001}]'
  service web2 web2 12 'type: NodePort, ports: [{port: 80, nodePort: 30002}]'
  service local web1 13 \
    'type: NodePort, externalTrafficPolicy: Local, ports: [{port: 80, nodePort: 30003}]'
  service limited limited 14 'ports: [{port: 80}]'
}

# Finds each pod's network namespace, because nsenter is much faster than `kubectl exec`.
locate_pods() {
  local pods name node ip netns
  pods=$(kubectl get pods --no-headers \
    -o custom-columns=:.metadata.name,:.spec.nodeName,:.status.podIP)
  while read -r name node ip; do
    node=${node#node}
    pod_node[$name]=$node
    pod_ip[$name]=$ip
    for netns in $(on_node "$node" find /run/netns -name 'cni-*'); do
      if [[ $(on_node "$node" nsenter --net="$netns" ip -o address) == *" $ip/"* ]]; then
        pod_netns[$name]=$netns
      fi
    done
    [[ ${pod_netns[$name]:-} ]] || fail "no namespace on node$node has the address of pod $name"
  done <<<"$pods"
}

# in_pod POD COMMAND...: runs one of the node's programs in the pod's network namespace.
in_pod() { on_node "${pod_node[$1]}" nsenter --net="${pod_netns[$1]}" "${@:2}"; }

# has_proxy_rules NODE: whether kube-proxy has rules for the endpoints of all Services.
has_proxy_rules() {
  local rules pod
  if [[ $proxy_mode == iptables ]]; then
    rules=$(on_node "$1" iptables-save -t nat)
  else
    rules=$(on_node "$1" nft list table ip kube-proxy)
  fi
  for pod in web1 web2 limited dns; do
    grep -qwF "${pod_ip[$pod]}" <<<"$rules" || return 1
  done
}

create_workloads() {
  local node
  say 'starting the pods'
  write_corefile
  manifests | kubectl apply -f - >/dev/null
  retry kubectl wait --for condition=Ready pod --all
  locate_pods
  for node in "${NODES[@]}"; do retry has_proxy_rules "$node"; done
}
