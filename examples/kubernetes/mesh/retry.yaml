apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: { name: stock, namespace: store }
spec:
  parentRefs: [{ group: "", kind: Service, name: stock, port: 80 }]
  rules: [{ backendRefs: [{ name: stock, port: 80 }], timeouts: { request: 5s } }]
---
apiVersion: overlay.internal/v1
kind: RoutePolicy
metadata: { name: stock, namespace: store }
spec:
  targetRefs: [{ kind: HTTPRoute, name: stock }]
  retry: { attempts: 2, statuses: [503] }
