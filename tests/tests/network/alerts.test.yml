# What the example alerts do over time: `promtool test rules` runs this against them.
rule_files: [../../../examples/alerts.yml]
evaluation_interval: 15s
tests:
  - interval: 15s
    input_series:
      - series: 'overlay_peer_data_state{job="overlay", instance="h1", peer="h2"}'
        values: '2x8 0x8 2x8'
      - series: 'overlay_peer_data_state{job="overlay", instance="h1", peer="idle"}'
        values: '1x24'
    alert_rule_test:
      - eval_time: 2m
        alertname: OverlayPeerUnreachable
      # Down from 2m15s on: not yet for 30 seconds, then it is.
      - eval_time: 2m30s
        alertname: OverlayPeerUnreachable
      - eval_time: 3m
        alertname: OverlayPeerUnreachable
        exp_alerts:
          - exp_labels: {severity: critical, job: overlay, instance: h1, peer: h2}
            exp_annotations:
              summary: "Packets from h1 to h2 do not come back"
              next: "There: overlayctl doctor --peer h2."
      - eval_time: 5m
        alertname: OverlayPeerUnreachable

  - interval: 15s
    input_series:
      - series: 'up{job="overlay", instance="h1"}'
        values: '1x8 0x12'
      - series: 'up{job="other", instance="h1"}'
        values: '0x20'
    alert_rule_test:
      - eval_time: 2m
        alertname: OverlayDaemonDown
      - eval_time: 4m
        alertname: OverlayDaemonDown
        exp_alerts:
          - exp_labels: {severity: critical, job: overlay, instance: h1}
            exp_annotations:
              summary: "overlayd on h1 does not answer"
              next: "There: systemctl status overlayd, journalctl -u overlayd."

  - interval: 1m
    input_series:
      - series: 'overlay_peer_control_state{job="overlay", instance="h1", peer="down"}'
        values: '3 3 0x10'
      - series: 'overlay_peer_control_state{job="overlay", instance="h1", peer="suspect"}'
        values: '2x12'
      - series: 'overlay_conntrack_flows{job="overlay", instance="h1"}'
        values: '100x3 900x12'
      - series: 'overlay_conntrack_limit_flows{job="overlay", instance="h1"}'
        values: '1000x15'
      - series: 'overlay_filter_dropped_packets_total{job="overlay", instance="h1", reason="conntrack_full"}'
        values: '0x3 7x12'
      - series: 'overlay_filter_dropped_packets_total{job="overlay", instance="h1", reason="policy_default"}'
        values: '0+60x15'
      - series: 'overlay_daemon_reloads_total{job="overlay", instance="h1", outcome="refused"}'
        values: '0 0 0 1x12'
      - series: 'overlay_daemon_reloads_total{job="overlay", instance="h1", outcome="applied"}'
        values: '0+1x15'
      - series: 'overlay_policy_info{job="overlay", instance="h1", revision="a"}'
        values: '1x15'
      - series: 'overlay_policy_info{job="overlay", instance="h2", revision="b"}'
        values: '1x15'
      - series: 'overlay_peer_handshake_age_seconds{job="overlay", instance="h1", peer="h2"}'
        values: '100+60x15'
      - series: 'overlay_peer_handshake_age_seconds{job="overlay", instance="h1", peer="road"}'
        values: '100+60x15'
      - series: 'overlay_peer_info{job="overlay", instance="h1", peer="h2", kind="member", encapsulation="wireguard"}'
        values: '1x15'
      - series: 'overlay_peer_info{job="overlay", instance="h1", peer="road", kind="foreign", encapsulation="wireguard"}'
        values: '1x15'
    alert_rule_test:
      - eval_time: 5m
        alertname: OverlayPeerNotHeard
        exp_alerts:
          - exp_labels: {severity: warning, job: overlay, instance: h1, peer: down}
            exp_annotations:
              summary: "Gossip from h1 does not reach down"
              next: "There: overlayctl peer show down."
      - eval_time: 5m
        alertname: OverlayConntrackNearlyFull
      - eval_time: 12m
        alertname: OverlayConntrackNearlyFull
        exp_alerts:
          - exp_labels: {severity: warning, job: overlay, instance: h1}
            exp_annotations:
              summary: "The flow table of h1 is 90% full"
              next: "There: overlayctl flow list; raise limits.conntrack_entries and restart."
      - eval_time: 2m
        alertname: OverlayFlowsRefused
      - eval_time: 5m
        alertname: OverlayFlowsRefused
        exp_alerts:
          - exp_labels: {severity: critical, job: overlay, instance: h1, reason: conntrack_full}
            exp_annotations:
              summary: "h1 refuses new flows: conntrack_full"
              next: "There: overlayctl flow list shows who holds the flows; raise limits.conntrack_entries if all is well."
      - eval_time: 2m
        alertname: OverlayReloadRefused
      - eval_time: 5m
        alertname: OverlayReloadRefused
        exp_alerts:
          - exp_labels: {severity: warning, job: overlay, instance: h1, outcome: refused}
            exp_annotations:
              summary: "A reload on h1 was refused; the old configuration is active"
              next: "There: overlayctl config check."
      - eval_time: 9m
        alertname: OverlayPolicyDiffers
      - eval_time: 11m
        alertname: OverlayPolicyDiffers
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "The hosts have 2 different policies in effect"
              next: "Compare overlayctl policy show on them. Where they are meant to differ, leave this rule out."
      - eval_time: 4m
        alertname: OverlayHandshakeStale
      - eval_time: 8m
        alertname: OverlayHandshakeStale
        exp_alerts:
          - exp_labels: {severity: warning, job: overlay, instance: h1, peer: h2}
            exp_annotations:
              summary: "No handshake of h1 with h2 for 9m 40s"
              next: "There: overlayctl doctor --peer h2; are the clocks right?"

  - interval: 1m
    input_series:
      # Seven days are left at 5m.
      - series: 'overlay_certificate_expiry_time_seconds{job="overlay", instance="h1"}'
        values: '605100x30'
      - series: 'overlay_certificate_expiry_time_seconds{job="overlay", instance="h2"}'
        values: '864000x30'
    alert_rule_test:
      - eval_time: 14m
        alertname: OverlayCertificateNotRenewed
      - eval_time: 20m
        alertname: OverlayCertificateNotRenewed
        exp_alerts:
          - exp_labels: {severity: warning, job: overlay, instance: h1}
            exp_annotations:
              summary: "The certificate of h1 should have been renewed; left: 6d 23h 45m 0s"
              next: "There: overlayctl cert renew. Where no issuer is left, overlayctl ca import on a member."

  - interval: 1m
    input_series:
      # h2 is cut off and sees no instance.
      - series: 'overlay_service_backends{job="overlay", instance="h1", service="web", state="passing"}'
        values: '2x5 0x10'
      - series: 'overlay_service_backends{job="overlay", instance="h1", service="web", state="warning"}'
        values: '0x15'
      - series: 'overlay_service_backends{job="overlay", instance="h1", service="web", state="critical"}'
        values: '0x5 2x10'
      - series: 'overlay_service_backends{job="overlay", instance="h2", service="web", state="passing"}'
        values: '0x15'
      - series: 'overlay_service_backends{job="overlay", instance="h1", service="busy", state="passing"}'
        values: '0x15'
      - series: 'overlay_service_backends{job="overlay", instance="h1", service="busy", state="warning"}'
        values: '1x15'
      # Prometheus keeps `instance` for the host.
      - series: 'overlay_check_status{job="overlay", instance="h1", exported_instance="w1", service="web", check="service:w1"}'
        values: '0x2 2x13'
      - series: 'overlay_check_status{job="overlay", instance="h1", exported_instance="b1", service="busy", check="service:b1"}'
        values: '1x15'
    alert_rule_test:
      - eval_time: 5m
        alertname: OverlayServiceDown
      # Down from 6m on: not yet for a minute, then it is.
      - eval_time: 6m30s
        alertname: OverlayServiceDown
      - eval_time: 8m
        alertname: OverlayServiceDown
        exp_alerts:
          - exp_labels: {severity: critical, job: overlay, service: web}
            exp_annotations:
              summary: "The service web has no healthy instance"
              next: "On any host: overlayctl service show web; where its instances run: overlayctl check list."
      - eval_time: 7m
        alertname: OverlayCheckCritical
      - eval_time: 9m
        alertname: OverlayCheckCritical
        exp_alerts:
          - exp_labels: {severity: warning, job: overlay, instance: h1, exported_instance: w1, service: web, check: "service:w1"}
            exp_annotations:
              summary: "A check of web on h1 stays critical: service:w1"
              next: "There: overlayctl check list says why."

  - interval: 15s
    input_series:
      # A start, which is short, and then a failure.
      - series: 'overlay_mesh_up{job="overlay", instance="h1"}'
        values: '0x1 1x8 0x12'
    alert_rule_test:
      - eval_time: 15s
        alertname: OverlayMeshDown
      - eval_time: 4m30s
        alertname: OverlayMeshDown
        exp_alerts:
          - exp_labels: {severity: critical, job: overlay, instance: h1}
            exp_annotations:
              summary: "The mesh proxy of h1 does not run, so connections that need it are refused"
              next: "There: overlayctl status, journalctl -u overlay-mesh."
