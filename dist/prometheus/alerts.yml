# Alert rules for Prometheus. They expect agents to be scraped as the job `weft`.
# docs/reference/metrics.md says how to load them; `promtool test rules alerts-test.yml` tries them.
groups:
  - name: weft
    rules:
      - alert: WeftAgentDown
        expr: up{job="weft"} == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: No agent answers at {{ $labels.instance }}
          description: >-
            Its containers keep their connections, and no new ones can be attached there.
            On that host, `systemctl status weft` and `weft doctor` say why. Start it again.

      - alert: WeftNodeNotReady
        expr: weft_node_state{job="weft", state="ready"} == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The node at {{ $labels.instance }} is in no cluster, or not in step with it
          description: >-
            It gives out no addresses. `weft status` there says how far it is. Where it is in no
            cluster, `weft join` lets it in; where it is syncing, `weft members` names who is silent.

      - alert: WeftMemberFailed
        expr: max by (job) (weft_members{job="weft", state="failed"}) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Members of the cluster that do not answer: {{ $value }}"
          description: >-
            `weft members` names them. Start their agents again, or `weft forget` those that are gone
            for good; until then their addresses stay theirs.

      - alert: WeftProbesLost
        expr: >-
          increase(weft_probes_failed_total{job="weft"}[5m])
          > 0.125 * increase(weft_probes_total{job="weft"}[5m])
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Packets between {{ $labels.instance }} and other members get lost
          description: >-
            More than one probe in eight was not answered. `weft doctor` there tries the way to each
            member and names what does not pass; or the machine is overloaded.

      - alert: WeftTunnelDropped
        expr: rate(weft_peer_dropped_packets_total{job="weft"}[5m]) > 0
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: The host at {{ $labels.instance }} drops packets of its tunnels with {{ $labels.peer }}
          description: >-
            Its firewall has to let the tunnels' port (UDP 4789, or `vxlan_port`) in and out.
            `weft ping` tries the way to that member.

      - alert: WeftPoolNearlyFull
        expr: >-
          sum by (job, network, pool) (weft_pool_addresses{job="weft", network!="", state="used"})
          > 0.9 * sum by (job, network, pool) (weft_pool_addresses{job="weft", network!=""})
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: More than 90 % of {{ $labels.pool }} of the network {{ $labels.network }} is in use
          description: >-
            When it is full, containers are refused. `weft ipam ls` shows who has how much. End
            endpoints that nobody needs (`weft endpoint ls`), or move some to a larger network.

      - alert: WeftKernelRefuses
        expr: increase(weft_kernel_operations_failed_total{job="weft"}[10m]) > 0
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: The kernel at {{ $labels.instance }} refuses what networks need
          description: >-
            Some containers there may not reach others. `weft doctor` has the kernel's words
            (`data path`), and says which module or right is missing.

      - alert: WeftRepairs
        expr: increase(weft_repairs_total{job="weft", fault!="stray"}[15m]) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: Something at {{ $labels.instance }} changes devices of networks again and again
          description: >-
            The agent puts them right every few seconds, and packets get lost in between. The agent's
            log says what was changed. Look for another program that manages the network there.

      - alert: WeftLookNeeded
        expr: weft_alarms{job="weft"} + weft_address_conflicts{job="weft"} > 0
        labels:
          severity: critical
        annotations:
          summary: The agent at {{ $labels.instance }} has found what only a person can settle
          description: >-
            A copied disk, a lost key, or an address that two containers claim. `weft doctor` there
            names it, and what to do.
