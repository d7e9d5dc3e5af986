# Alert rules for the gateway. They expect the job `overlay-gateway` for controllers, and `overlay-proxy` with the label `proxies` for proxies.
groups:
  - name: overlay-gateway
    rules:
      - alert: OverlayGatewayControllerDown
        expr: absent(overlay_gateway_controller_ready{job="overlay-gateway"} == 1)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "No controller of the gateway is ready, so proxies receive no updates"
          next: "overlayctl kubernetes status"

      - alert: OverlayGatewayNoLeader
        expr: max(overlay_gateway_controller_leader{job="overlay-gateway"}) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "No controller of the gateway holds the Lease"
          next: "overlayctl kubernetes status"

      - alert: OverlayGatewayPodDown
        expr: up{job=~"overlay-gateway|overlay-proxy"} == 0 or overlay_gateway_controller_ready{job="overlay-gateway"} == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The pod {{ $labels.namespace }}/{{ $labels.pod }} does not answer or is not ready"
          next: "overlayctl kubernetes status"

      - alert: OverlayGatewayApiFailures
        expr: |
          overlay_gateway_controller_problems{job="overlay-gateway"} > 0
          or rate(overlay_gateway_api_failures_total{job="overlay-gateway"}[5m]) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The API server fails or refuses requests of {{ $labels.pod }}"
          next: "overlayctl kubernetes status"

      - alert: OverlayGatewayProxiesDown
        expr: max by (proxies) (overlay_gateway_proxies{job="overlay-gateway",state="ready"}) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "No proxy of {{ $labels.proxies }} is ready"
          next: "overlayctl kubernetes status"

      - alert: OverlayGatewayProxiesMissing
        expr: |
          max by (proxies) (overlay_gateway_proxies{job="overlay-gateway",state="ready"}) > 0
          < max by (proxies) (overlay_gateway_proxies{job="overlay-gateway",state="wanted"})
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Only {{ $value }} proxies of {{ $labels.proxies }} are ready"
          next: "overlayctl kubernetes status"

      - alert: OverlayGatewayProxyDisconnected
        expr: count by (proxies) (overlay_gateway_proxy_connected == 0)
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} proxies of {{ $labels.proxies }} reach no controller"
          next: "overlayctl kubernetes status"

      - alert: OverlayGatewayErrors
        expr: |
          (sum by (proxies, kind, route_namespace, route) (rate(overlay_gateway_requests_total{status="5xx"}[5m])) > 1 / 60)
          / sum by (proxies, kind, route_namespace, route) (rate(overlay_gateway_requests_total[5m])) > 0.05
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests of {{ $labels.kind }} {{ $labels.route_namespace }}/{{ $labels.route }} fail"
          next: "overlayctl tap shows each request with its cause."

      - alert: OverlayGatewayConnectionsRefused
        expr: sum by (proxies, limit) (rate(overlay_gateway_refused_connections_total[5m])) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The proxies {{ $labels.proxies }} refuse connections at the limit {{ $labels.limit }}"
          next: "Their log names a client, and the value to raise."

      - alert: OverlayGatewayObjectsRefused
        expr: max by (kind, route_namespace) (overlay_gateway_refused_objects{job="overlay-gateway"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} objects of the kind {{ $labels.kind }} in {{ $labels.route_namespace }} are refused"
          next: "overlayctl kubernetes status"

      - alert: OverlayGatewayCertificateExpiring
        expr: |
          max by (secret_namespace, secret) (
            overlay_gateway_certificate_expiry_seconds{job="overlay-gateway"} - time() > 0
            < clamp_max(overlay_gateway_certificate_lifetime_seconds / 4, 14 * 86400)
          )
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The certificate in {{ $labels.secret_namespace }}/{{ $labels.secret }} expires in {{ $value | humanizeDuration }}"
          next: "Renew it. With cert-manager, see kubectl -n {{ $labels.secret_namespace }} describe certificates."

      - alert: OverlayGatewayCertificateExpired
        expr: max by (secret_namespace, secret) (overlay_gateway_certificate_expiry_seconds{job="overlay-gateway"} - time()) <= 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The certificate in {{ $labels.secret_namespace }}/{{ $labels.secret }} has expired"
          next: "Renew it. With cert-manager, see kubectl -n {{ $labels.secret_namespace }} describe certificates."
