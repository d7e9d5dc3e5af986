# Alert rules for a Kubernetes cluster. They expect the job name `overlay`, and the Node's name as the instance.
groups:
  - name: overlay-kubernetes
    rules:
      - alert: OverlayDaemonDown
        expr: max by (instance) (up{job="overlay"}) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "overlayd on {{ $labels.instance }} does not answer"
          next: "kubectl -n overlay-system get pods -o wide"

      - alert: OverlayProblems
        expr: max by (instance) (overlay_daemon_problems) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reports {{ $value }} problems"
          next: "overlayctl kubernetes status says what, why and what to do."

      - alert: OverlayPeerUnreachable
        expr: count by (peer) (overlay_peer_data_state == 0) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} nodes do not reach {{ $labels.peer }}"
          next: "overlayctl kubernetes status"

      - alert: OverlayConntrackNearlyFull
        expr: overlay_conntrack_flows / overlay_conntrack_limit_flows > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The flow table of {{ $labels.instance }} is {{ $value | humanizePercentage }} full"
          next: "Raise the value config.limits.conntrack_entries."

      - alert: OverlayMeshDown
        expr: overlay_mesh_up == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The mesh proxy of {{ $labels.instance }} does not run, so connections that need it are refused"
          next: "kubectl -n overlay-system logs daemonset/overlay-mesh"

      - alert: OverlayNodesUnavailable
        expr: max(overlay_kubernetes_unavailable_nodes) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} nodes have the condition NetworkUnavailable"
          next: "overlayctl kubernetes status"

      - alert: OverlayIssuerDown
        expr: absent(overlay_kubernetes_issuer_admitting == 1)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "No node can join, and no Service gets a load balancer address"
          next: "kubectl -n overlay-system logs deployment/overlay-issuer"

      - alert: OverlayApiFailures
        expr: sum by (instance, program) (rate(overlay_kubernetes_api_failures_total[5m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The API server does not serve the {{ $labels.program }} on {{ $labels.instance }}"
          next: "Services and policies stay as they were there. Look at the API server and the way to it."

      - alert: OverlayPoolExhausted
        expr: max by (pool) (overlay_kubernetes_pool_addresses{state="free"}) == 0
        for: 10m
        labels: {severity: info}
        annotations:
          summary: "The AddressPool {{ $labels.pool }} has no free address"
          next: "Add addresses with kubectl edit addresspool {{ $labels.pool }}."

      - alert: OverlayServicesWait
        expr: max(overlay_kubernetes_waiting_services) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} Services wait for a load balancer address"
          next: "kubectl get events -A --field-selector reason=OverlayAddressNotAssigned"
