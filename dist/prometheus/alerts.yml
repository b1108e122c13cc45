# Alert rules for Prometheus. They expect agents to be scraped as the job `weft`.
# docs/guides/monitoring.md explains how to load them. Test: `promtool test rules alerts-test.yml`.
groups:
  - name: weft
    rules:
      - alert: WeftAgentDown
        expr: up{job="weft"} == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: The agent at {{ $labels.instance }} is down
          description: >-
            Running containers keep their connections, but no new containers can be attached.
            Run `systemctl status weft` and `weft doctor` on the host, then restart the agent.

      - alert: WeftNodeNotReady
        expr: weft_node_state{job="weft", state="ready"} == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The node at {{ $labels.instance }} is not in a cluster, or not synchronised
          description: >-
            The node cannot allocate addresses. Check `weft status` on its host. If it is not in a
            cluster, pass it the output of `weft invite` with `weft join`. If it is syncing,
            `weft members` shows the unreachable peers.

      - alert: WeftMemberFailed
        expr: max by (job) (weft_members{job="weft", state="failed"}) > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "Failed cluster members: {{ $value }}"
          description: >-
            Their hosts are down or cut off, or their agents have stopped. `weft doctor --cluster`
            lists them, and the affected services. Restore them, or remove permanently lost nodes
            with `weft forget`. Until then, their addresses remain reserved.

      - alert: WeftProbesLost
        expr: >-
          increase(weft_probes_failed_total{job="weft"}[5m])
          > 0.125 * increase(weft_probes_total{job="weft"}[5m])
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Packet loss between {{ $labels.instance }} and its peers
          description: >-
            More than one in eight liveness probes failed. Run `weft doctor` on the host to test
            connectivity to each peer. An overloaded host can also cause this.

      - alert: WeftTunnelDropped
        expr: rate(weft_peer_dropped_packets_total{job="weft"}[5m]) > 0
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: The host at {{ $labels.instance }} drops tunnel packets to or from {{ $labels.peer }}
          description: >-
            The host's firewall must allow the VXLAN port (UDP 4789, or `vxlan_port`) to and from the
            members only. Run `weft ping` to test connectivity to the peer.

      - alert: WeftTunnelDown
        expr: weft_tunnel_up{job="weft"} == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: The tunnel from {{ $labels.instance }} to {{ $labels.peer }} fails
          description: Run `weft doctor --cluster`, which shows the cause and a fix.

      - alert: WeftServiceDown
        expr: max by (job, network, service) (weft_service_down{job="weft"}) == 1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: Service {{ $labels.service }} in {{ $labels.network }} is down
          description: >-
            `weft doctor --cluster` shows the cause and a fix. If you stopped the service on purpose,
            remove its containers. Remove a service of `weft service create` with `weft service rm`.

      - alert: WeftConnectionsFailing
        expr: weft_failing_destinations{job="weft"} > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: Containers at {{ $labels.instance }} keep failing to reach a destination ({{ $labels.kind }})
          description: >-
            `weft doctor` on the host names the clients and the destinations. If the failures are
            expected, give the client the label `weft.mute`.

      # A network that always drops some packets, such as those of port scans, fires this alert only
      # when its drops have grown tenfold. The second part applies to a new policy.
      - alert: WeftPolicyDropsNew
        expr: >-
          sum by (job, network) (rate(weft_policy_dropped_packets_total{job="weft"}[5m]))
          > 10 * sum by (job, network) (rate(weft_policy_dropped_packets_total{job="weft"}[1h] offset 1h))
          or (
            sum by (job, network) (rate(weft_policy_dropped_packets_total{job="weft"}[5m])) > 0
            unless sum by (job, network) (rate(weft_policy_dropped_packets_total{job="weft"}[1h] offset 1h))
          )
        for: 6m
        labels:
          severity: warning
        annotations:
          summary: The policies of network {{ $labels.network }} have started to drop packets
          description: >-
            `weft flows --denied` lists the denied connections. If they are legitimate, add an allow rule, and
            test it with `weft policy apply --dry-run`.

      # Only the ratio counts the addresses that a Swarm allocates.
      - alert: WeftPoolNearlyFull
        expr: >-
          sum by (job, network, pool) (weft_pool_addresses{job="weft", network!="", state="used"})
          > 0.9 * sum by (job, network, pool) (weft_pool_addresses{job="weft", network!=""})
          or min by (job, network, pool) (weft_pool_available_ratio{job="weft"}) < 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Pool {{ $labels.pool }} of network {{ $labels.network }} is more than 90 % full
          description: >-
            A full pool prevents new containers from attaching. `weft ipam ls` shows usage per node.
            Delete unused endpoints (`weft endpoint ls`), or move containers to a larger network.

      - alert: WeftClusterNearlyFull
        expr: max by (limit) (weft_cluster_limit_used_ratio{job="weft"}) >= 0.8
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The cluster has used 80% of its limit on {{ $labels.limit }}
          description: Run `weft doctor` on any node (check `cluster limits`) to see the fix.

      - alert: WeftKernelRefuses
        expr: increase(weft_kernel_operations_failed_total{job="weft"}[10m]) > 0
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: The kernel at {{ $labels.instance }} rejects network configuration changes
          description: >-
            Some containers on the host may have no connectivity. `weft doctor` shows the kernel's
            error (check `data path`) and the missing module or capability.

      - alert: WeftRepairs
        expr: increase(weft_repairs_total{job="weft", fault!="stray"}[15m]) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: Weft's network devices at {{ $labels.instance }} are repeatedly modified
          description: >-
            The agent repairs them every few seconds, and packets are lost in between. Its log shows
            the changes. Look for another program that manages networking on the host.

      - alert: WeftLookNeeded
        expr: weft_alarms{job="weft"} + weft_address_conflicts{job="weft"} > 0
        labels:
          severity: critical
        annotations:
          summary: The agent at {{ $labels.instance }} needs manual intervention
          description: >-
            The cause is a cloned disk, a lost key, or an address that two containers claim. Run
            `weft doctor` on the host to see the problem and its fix.
