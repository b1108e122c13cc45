# Tests for `promtool test rules`: a cluster that fires every alert, a healthy one, and edge cases.
rule_files: [alerts.yml]
evaluation_interval: 1m

tests:
  - name: every alert fires
    interval: 1m
    input_series:
      - { series: 'up{job="weft", instance="a"}', values: 0x60 }
      - { series: 'weft_node_state{job="weft", instance="b", state="ready"}', values: 0x60 }
      - { series: 'weft_members{job="weft", instance="b", state="failed"}', values: 1x60 }
      - { series: 'weft_probes_total{job="weft", instance="b"}', values: 0+60x60 }
      - { series: 'weft_probes_failed_total{job="weft", instance="b"}', values: 0+10x60 }
      - series: 'weft_pool_addresses{job="weft", instance="a", network="blue", pool="p", state="used"}'
        values: 50x60
      - series: 'weft_pool_addresses{job="weft", instance="b", network="blue", pool="p", state="used"}'
        values: 45x60
      - series: 'weft_pool_addresses{job="weft", instance="a", network="blue", pool="p", state="free"}'
        values: 5x60
      - { series: 'weft_pool_available_ratio{job="weft", network="blue", pool="p"}', values: 0.05x60 }
      - { series: 'weft_pool_available_ratio{job="weft", network="swarm", pool="10.0.1.0/24"}', values: 0.05x60 }
      - { series: 'weft_kernel_operations_failed_total{job="weft", instance="b"}', values: 0+1x60 }
      - { series: 'weft_repairs_total{job="weft", instance="b", fault="missing"}', values: 0+1x60 }
      - { series: 'weft_tunnel_up{job="weft", instance="b", peer="a"}', values: 0x60 }
      - { series: 'weft_cluster_limit_used_ratio{job="weft", limit="records"}', values: 0.8x60 }
      - { series: 'weft_service_down{job="weft", service="web"}', values: 1x60 }
      - { series: 'weft_failing_destinations{job="weft", instance="b", kind="connection"}', values: 1x60 }
      - { series: 'weft_policy_dropped_packets_total{job="weft", network="blue"}', values: 0+9x60 }
      - { series: 'weft_alarms{job="weft", instance="b"}', values: 1x60 }
      - { series: 'weft_address_conflicts{job="weft", instance="b"}', values: 0x60 }
      - { series: 'weft_peer_dropped_packets_total{job="weft", instance="a", peer="b"}', values: 0+9x60 }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="WeftAgentDown"}', value: 1 }
          - { labels: '{alertname="WeftNodeNotReady"}', value: 1 }
          - { labels: '{alertname="WeftMemberFailed"}', value: 1 }
          - { labels: '{alertname="WeftProbesLost"}', value: 1 }
          - { labels: '{alertname="WeftTunnelDropped"}', value: 1 }
          - { labels: '{alertname="WeftTunnelDown"}', value: 1 }
          - { labels: '{alertname="WeftServiceDown"}', value: 1 }
          - { labels: '{alertname="WeftConnectionsFailing"}', value: 1 }
          - { labels: '{alertname="WeftPolicyDropsNew"}', value: 1 }
          - { labels: '{alertname="WeftPoolNearlyFull"}', value: 2 }
          - { labels: '{alertname="WeftKernelRefuses"}', value: 1 }
          - { labels: '{alertname="WeftClusterNearlyFull"}', value: 1 }
          - { labels: '{alertname="WeftRepairs"}', value: 1 }
          - { labels: '{alertname="WeftLookNeeded"}', value: 1 }

  - name: transient problems fire no alert
    interval: 1m
    input_series:
      - { series: 'up{job="weft", instance="a"}', values: 1x30 0 1x30 }
      - { series: 'weft_node_state{job="weft", instance="a", state="ready"}', values: 0 0 1x60 }
      - { series: 'weft_members{job="weft", instance="a", state="failed"}', values: 0x20 1x3 0x37 }
      - { series: 'weft_probes_total{job="weft", instance="a"}', values: 0+60x60 }
      - { series: 'weft_probes_failed_total{job="weft", instance="a"}', values: 0+1x60 }
      - series: 'weft_pool_addresses{job="weft", instance="a", network="blue", pool="p", state="used"}'
        values: 50x60
      - series: 'weft_pool_addresses{job="weft", instance="a", network="blue", pool="p", state="free"}'
        values: 50x60
      - { series: 'weft_kernel_operations_failed_total{job="weft", instance="a"}', values: 7x20 8x40 }
      - { series: 'weft_repairs_total{job="weft", instance="a", fault="missing"}', values: 0x20 1x40 }
      - { series: 'weft_repairs_total{job="weft", instance="a", fault="stray"}', values: 0+1x60 }
      - { series: 'weft_failing_destinations{job="weft", instance="a", kind="lookup"}', values: 0x20 1 1 0x38 }
      - { series: 'weft_policy_dropped_packets_total{job="weft", network="blue"}', values: 0x20 900x40 }
      - { series: 'weft_service_down{job="weft", network="blue", service="web"}', values: 0x20 1 1 0x38 }
      - { series: 'weft_alarms{job="weft", instance="a"}', values: 0x60 }
      - { series: 'weft_address_conflicts{job="weft", instance="a"}', values: 0x60 }
      - { series: 'weft_peer_dropped_packets_total{job="weft", instance="a", peer="b"}', values: 0x20 9x40 }
    promql_expr_test:
      - expr: sum(sum_over_time(ALERTS{alertstate="firing"}[60m]))
        eval_time: 60m

  - name: a stopped service is down, a removed one is not, and a dead host is critical
    interval: 1m
    input_series:
      - { series: 'weft_service_backends{job="weft", instance="a", network="n", service="removed", state="healthy"}', values: 0x9 }
      - { series: 'weft_service_down{job="weft", instance="a", network="n", service="removed"}', values: 0x9 }
      - { series: 'weft_service_down{job="weft", instance="a", network="n", service="stopped"}', values: 0x9 }
      - { series: 'weft_service_down{job="weft", instance="b", network="n", service="stopped"}', values: 1x9 }
      - { series: 'weft_members{job="weft", instance="a", state="failed"}', values: 1x9 }
    promql_expr_test:
      - expr: count by (alertname, service) (ALERTS{alertstate="firing", severity="critical"})
        eval_time: 8m
        exp_samples:
          - { labels: '{alertname="WeftServiceDown", service="stopped"}', value: 1 }
          - { labels: '{alertname="WeftMemberFailed"}', value: 1 }

  - name: only new policy drops fire an alert
    interval: 1m
    input_series:
      - { series: 'weft_policy_dropped_packets_total{job="weft", network="quiet"}', values: 0x180 9+9x20 }
      - { series: 'weft_policy_dropped_packets_total{job="weft", network="scanned"}', values: 0+9x200 }
      - { series: 'weft_policy_dropped_packets_total{job="weft", network="grown"}', values: 0+9x180 1800+180x20 }
    promql_expr_test:
      - expr: count by (network) (ALERTS{alertname="WeftPolicyDropsNew", alertstate="firing"})
        eval_time: 195m
        exp_samples:
          - { labels: '{network="quiet"}', value: 1 }
          - { labels: '{network="grown"}', value: 1 }
