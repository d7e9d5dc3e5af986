# Cases for the chart's alerts, for `promtool test rules`. Everything is wrong at first, and well from the 20th minute on.
rule_files: [../../../dist/kubernetes/chart/files/alerts.yml]
tests:
  - interval: 1m
    input_series:
      - {series: 'up{job="overlay",instance="n1"}', values: 0x19 1x20}
      - {series: 'overlay_daemon_problems{instance="n2"}', values: 2x19 0x20}
      - {series: 'overlay_peer_data_state{instance="n2",peer="n1"}', values: 0x19 2x20}
      - {series: 'overlay_conntrack_flows{instance="n2"}', values: 90x19 10x20}
      - {series: 'overlay_conntrack_limit_flows{instance="n2"}', values: 100x40}
      - {series: 'overlay_kubernetes_unavailable_nodes{instance="n2"}', values: 1x19 0x20}
      - {series: 'overlay_kubernetes_issuer_admitting{instance="n2"}', values: 0x19 1x20}
      - {series: 'overlay_kubernetes_api_failures_total{instance="n2",program="agent"}', values: 0+5x19 95x20}
      - {series: 'overlay_kubernetes_pool_addresses{instance="n2",pool="lan",state="free"}', values: 0x19 3x20}
      - {series: 'overlay_kubernetes_waiting_services{instance="n2"}', values: 1x19 0x20}
      - {series: 'overlay_mesh_up{instance="n2"}', values: 0x19 1x20}
    promql_expr_test:
      - {expr: 'count(count by (alertname) (ALERTS{alertstate="firing"}))', eval_time: 19m, exp_samples: [{labels: '{}', value: 10}]}
      - {expr: ALERTS, eval_time: 35m, exp_samples: []}
