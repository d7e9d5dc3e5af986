# Network policies for the example in web.yaml. No pod of the namespace accepts connections, except that `web` accepts
# HTTP from pods with the label role=client.
#
#   kubectl apply -f examples/kubernetes/web.yaml -f examples/kubernetes/policy.yaml
#   kubectl -n shop run visitor --image=busybox:stable -- sleep 3600
#   kubectl -n shop exec visitor -- timeout 2 wget -qO- http://web    # times out
#   kubectl -n shop label pod visitor role=client
#   kubectl -n shop exec visitor -- timeout 2 wget -qO- http://web    # answers
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: default-deny
  namespace: shop
spec:
  podSelector: {}
  policyTypes: [Ingress]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: web-from-clients
  namespace: shop
spec:
  podSelector:
    matchLabels:
      app: web
  ingress:
    - from:
        - podSelector:
            matchLabels:
              role: client
      ports:
        # The port of the pod, not that of the Service.
        - port: http
