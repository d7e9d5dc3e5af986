apiVersion: overlay.internal/v1
kind: RoutePolicy
metadata: { name: drill, namespace: store }
spec:
  targetRefs: [{ kind: HTTPRoute, name: stock }]
  fault: { delay: 500ms, status: 500, percent: 100 }
