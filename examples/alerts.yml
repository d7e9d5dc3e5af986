# Alert rules for the metrics of overlayd; docs/reference/metrics.md lists them all. Works as it is with the job name `overlay`.
# The Helm chart has rules of its own for Kubernetes, in dist/kubernetes/chart/files/alerts.yml.
groups:
  - name: overlay
    rules:
      - alert: OverlayDaemonDown
        expr: up{job="overlay"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "overlayd on {{ $labels.instance }} does not answer"
          next: "There: systemctl status overlayd, journalctl -u overlayd."

      - alert: OverlayNotReady
        expr: overlay_daemon_ready == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "overlayd on {{ $labels.instance }} is up and not ready"
          next: "There: overlayctl wait ready names what is missing."

      - alert: OverlayDaemonRestarts
        expr: changes(overlay_daemon_start_time_seconds[15m]) > 2
        labels: {severity: warning}
        annotations:
          summary: "overlayd on {{ $labels.instance }} was started more than twice in 15 minutes"
          next: "There: journalctl -u overlayd."

      # A network of mode `bridge` is a problem for as long as the host has it: raise the 0 by one for each.
      - alert: OverlayProblems
        expr: overlay_daemon_problems > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "overlayd on {{ $labels.instance }} reports {{ $value }} problems"
          next: "There: overlayctl status says what, why and what to do."

      # Renewed when ten of its 30 days are left.
      - alert: OverlayCertificateNotRenewed
        expr: overlay_certificate_expiry_time_seconds - time() < 7 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.instance }} should have been renewed; left: {{ $value | humanizeDuration }}"
          next: "There: overlayctl cert renew. Where no issuer is left, overlayctl ca import on a member."

      - alert: OverlayPeerUnreachable
        expr: overlay_peer_data_state == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Packets from {{ $labels.instance }} to {{ $labels.peer }} do not come back"
          next: "There: overlayctl doctor --peer {{ $labels.peer }}."

      - alert: OverlayPeerNotHeard
        expr: overlay_peer_control_state < 2
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Gossip from {{ $labels.instance }} does not reach {{ $labels.peer }}"
          next: "There: overlayctl peer show {{ $labels.peer }}."

      - alert: OverlayPeerLossy
        expr: overlay_peer_probe_loss_ratio > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of probes from {{ $labels.instance }} to {{ $labels.peer }} are lost"
          next: "Look at the underlay between the two hosts."

      - alert: OverlayHandshakeStale
        expr: overlay_peer_handshake_age_seconds > 300 and on (instance, peer) overlay_peer_info{kind="member", encapsulation="wireguard"}
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "No handshake of {{ $labels.instance }} with {{ $labels.peer }} for {{ $value | humanizeDuration }}"
          next: "There: overlayctl doctor --peer {{ $labels.peer }}; are the clocks right?"

      - alert: OverlayConntrackNearlyFull
        expr: overlay_conntrack_flows / overlay_conntrack_limit_flows > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The flow table of {{ $labels.instance }} is {{ $value | humanizePercentage }} full"
          next: "There: overlayctl flow list; raise limits.conntrack_entries and restart."

      - alert: OverlayFlowsRefused
        expr: rate(overlay_filter_dropped_packets_total{reason=~"conntrack_full|source_share"}[5m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} refuses new flows: {{ $labels.reason }}"
          next: "There: overlayctl flow list shows who holds the flows; raise limits.conntrack_entries if all is well."

      - alert: OverlayFlowsNotSaved
        expr: increase(overlay_conntrack_saves_total{outcome="failed"}[5m]) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot save its flows: a restart would forget them"
          next: "There: overlayctl status; is the state directory full or read-only?"

      - alert: OverlaySpoofedSources
        expr: rate(overlay_filter_dropped_packets_total{reason=~"spoofed_source|foreign_source"}[5m]) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} drops packets whose source is not their sender's: {{ $labels.reason }}"
          next: "A container or peer uses addresses of others; there: overlayctl route why PREFIX."

      - alert: OverlayForgedPackets
        expr: rate(overlay_path_dropped_packets_total{reason=~"wireguard_authentication|wireguard_replay|gre_key"}[5m]) > 10
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} drops packets that do not authenticate: {{ $labels.reason }}"
          next: "Someone sends forged or repeated packets, or the underlay repeats or damages them."

      - alert: OverlayUnderlayRefuses
        expr: rate(overlay_path_dropped_packets_total{reason=~"underlay_full|underlay_refused|underlay_too_big"}[5m]) > 10
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The underlay of {{ $labels.instance }} does not take what is sent: {{ $labels.reason }}"
          next: "Is the link saturated, a firewall in the way, or the underlay's MTU smaller than before?"

      # Only when no host sees one: those that are cut off are told by the alerts about peers. A service that is defined and has no
      # instance yet counts too.
      - alert: OverlayServiceDown
        expr: max by (job, service) (overlay_service_backends{state=~"passing|warning"}) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The service {{ $labels.service }} has no healthy instance"
          next: "On any host: overlayctl service show {{ $labels.service }}; where its instances run: overlayctl check list."

      - alert: OverlayMeshDown
        expr: overlay_mesh_up == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The mesh proxy of {{ $labels.instance }} does not run, so connections that need it are refused"
          next: "There: overlayctl status, journalctl -u overlay-mesh."

      - alert: OverlayCheckCritical
        expr: overlay_check_status == 2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A check of {{ $labels.service }} on {{ $labels.instance }} stays critical: {{ $labels.check }}"
          next: "There: overlayctl check list says why."

      - alert: OverlayReloadRefused
        expr: increase(overlay_daemon_reloads_total{outcome="refused"}[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "A reload on {{ $labels.instance }} was refused; the old configuration is active"
          next: "There: overlayctl config check."

      - alert: OverlayPolicyDiffers
        expr: count(count by (revision) (overlay_policy_info)) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The hosts have {{ $value }} different policies in effect"
          next: "Compare overlayctl policy show on them. Where they are meant to differ, leave this rule out."
