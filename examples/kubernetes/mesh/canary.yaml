apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: { name: api, namespace: store }
spec:
  parentRefs: [{ group: "", kind: Service, name: api, port: 80 }]
  rules:
    - matches: [{ headers: [{ name: x-canary, value: "1" }] }]
      backendRefs: [{ name: api-next, port: 80 }]
    - backendRefs: [{ name: api, port: 80, weight: 90 }, { name: api-next, port: 80, weight: 10 }]
