# A Gateway for the example in web.yaml. It needs the chart's value gateway.enabled, the CRDs of the Gateway API, and an
# AddressPool such as the one in load-balancer.yaml.
#
#   kubectl apply -f examples/kubernetes/web.yaml -f examples/kubernetes/gateway.yaml
#   kubectl -n shop get gateway web                   # shows its ADDRESS
#   curl -H 'Host: shop.example.com' http://ADDRESS
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata:
  name: web
  namespace: shop
spec:
  gatewayClassName: overlay
  listeners:
    - name: http
      protocol: HTTP
      port: 80
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata:
  name: web
  namespace: shop
spec:
  parentRefs:
    - name: web
  hostnames:
    - shop.example.com
  rules:
    - backendRefs:
        - name: web
          port: 80
