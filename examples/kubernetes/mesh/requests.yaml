apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: api
  namespace: store
  annotations:
    overlay/http: GET,HEAD /items
    overlay/http-audit: "true"
spec:
  podSelector: { matchLabels: { tier: api } }
  ingress:
    - from: [{ podSelector: { matchLabels: { app: web } } }]
      ports: [{ port: 8080 }]
