{{- with .Values.metrics }}
{{- if .podMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata: { name: overlayd, namespace: overlay-system, labels: {{ toJson (.podMonitor.labels | default dict) }} }
spec:
  selector: { matchLabels: { app: overlayd } }
  podMetricsEndpoints:
    # The pods declare no port. In the node's network it would be a hostPort, and keep a new pod from starting beside the old one.
    - interval: {{ .podMonitor.interval }}
      relabelings:
        - { sourceLabels: [__meta_kubernetes_pod_container_name], regex: overlayd, action: keep }
        - { sourceLabels: [__meta_kubernetes_pod_ip], regex: '([^:]+)', targetLabel: __address__, replacement: '$1:{{ int .port }}' }
        - { sourceLabels: [__meta_kubernetes_pod_ip], regex: '(.*:.*)', targetLabel: __address__, replacement: '[$1]:{{ int .port }}' }
        - { sourceLabels: [__meta_kubernetes_pod_node_name], targetLabel: instance }
        - { targetLabel: job, replacement: overlay }
{{- end }}
{{- if .alerts.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata: { name: overlay, namespace: overlay-system, labels: {{ toJson (.alerts.labels | default dict) }} }
spec:
  {{- $.Files.Get "files/alerts.yml" | nindent 2 }}
{{- end }}
{{- end }}
