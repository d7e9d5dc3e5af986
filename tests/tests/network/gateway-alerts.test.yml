# Cases for the gateway's alerts, for `promtool test rules`.
rule_files: [../../../dist/kubernetes/chart/files/gateway-alerts.yml]
tests:
  - name: everything is wrong at first, and well from the 20th minute on
    interval: 1m
    input_series:
      - {series: 'overlay_gateway_controller_ready{job="overlay-gateway",pod="c1"}', values: 0x19 1x20}
      - {series: 'overlay_gateway_controller_leader{job="overlay-gateway",pod="c1"}', values: 0x19 1x20}
      - {series: 'up{job="overlay-proxy",pod="p1"}', values: 0x19 1x20}
      - {series: 'overlay_gateway_controller_problems{job="overlay-gateway",pod="c1"}', values: 1x19 0x20}
      - {series: 'overlay_gateway_api_failures_total{job="overlay-gateway",pod="c2"}', values: 0+5x19 95x20}
      - {series: 'overlay_gateway_proxies{job="overlay-gateway",pod="c1",proxies="a/x",state="ready"}', values: 0x19 2x20}
      - {series: 'overlay_gateway_proxies{job="overlay-gateway",pod="c1",proxies="a/x",state="wanted"}', values: 2x40}
      - {series: 'overlay_gateway_proxies{job="overlay-gateway",pod="c1",proxies="a/y",state="ready"}', values: 1x19 2x20}
      - {series: 'overlay_gateway_proxies{job="overlay-gateway",pod="c1",proxies="a/y",state="wanted"}', values: 2x40}
      - {series: 'overlay_gateway_proxy_connected{proxies="a/y"}', values: 0x19 1x20}
      - {series: 'overlay_gateway_requests_total{route="shop",status="2xx"}', values: 0+100x40}
      - {series: 'overlay_gateway_requests_total{route="shop",status="5xx"}', values: 0+10x19 190x20}
      - {series: 'overlay_gateway_refused_connections_total{limit="max_connections"}', values: 0+5x19 95x20}
      - {series: 'overlay_gateway_refused_objects{job="overlay-gateway",pod="c1",kind="Ingress"}', values: 1x19 0x20}
      - {series: 'overlay_gateway_certificate_expiry_seconds{job="overlay-gateway",pod="c1",secret="soon"}', values: 864000x19 7776000x20}
      - {series: 'overlay_gateway_certificate_lifetime_seconds{job="overlay-gateway",pod="c1",secret="soon"}', values: 7776000x40}
      - {series: 'overlay_gateway_certificate_expiry_seconds{job="overlay-gateway",pod="c1",secret="past"}', values: 60x19 7776000x20}
      - {series: 'overlay_gateway_certificate_lifetime_seconds{job="overlay-gateway",pod="c1",secret="past"}', values: 7776000x40}
    promql_expr_test:
      - {expr: 'count(count by (alertname) (ALERTS{alertstate="firing"}))', eval_time: 19m, exp_samples: [{labels: '{}', value: 12}]}
      - {expr: 'count(ALERTS)', eval_time: 19m, exp_samples: [{labels: '{}', value: 14}]}
      - {expr: ALERTS, eval_time: 35m, exp_samples: []}

  - name: a standby, a few errors and a fresh certificate of six days are not faults
    interval: 1m
    input_series:
      - {series: 'overlay_gateway_controller_ready{job="overlay-gateway",pod="c1"}', values: 1x20}
      - {series: 'overlay_gateway_controller_leader{job="overlay-gateway",pod="c1"}', values: 1x20}
      - {series: 'overlay_gateway_controller_leader{job="overlay-gateway",pod="c2"}', values: 0x20}
      - {series: 'overlay_gateway_requests_total{route="busy",status="2xx"}', values: 0+1000x20}
      - {series: 'overlay_gateway_requests_total{route="busy",status="5xx"}', values: 0+10x20}
      - {series: 'overlay_gateway_requests_total{route="quiet",status="5xx"}', values: 0x17 1x2}
      - {series: 'overlay_gateway_certificate_expiry_seconds{job="overlay-gateway",pod="c1",secret="short"}', values: 518400x20}
      - {series: 'overlay_gateway_certificate_lifetime_seconds{job="overlay-gateway",pod="c1",secret="short"}', values: 518400x20}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 19m, exp_samples: []}

  - name: a tenant's pod cannot stand in for the controllers
    interval: 1m
    input_series:
      - {series: 'overlay_gateway_controller_ready{job="overlay-proxy"}', values: 1x5}
    promql_expr_test:
      - {expr: 'count by (alertname) (ALERTS)', eval_time: 4m, exp_samples: [{labels: '{alertname="OverlayGatewayControllerDown"}', value: 1}]}
