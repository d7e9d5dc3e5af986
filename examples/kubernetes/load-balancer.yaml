# An address on the nodes' own network for the example in web.yaml. Replace the ranges with addresses of the nodes' subnet that
# nothing else uses and that DHCP does not give out.
#
#   kubectl apply -f examples/kubernetes/web.yaml -f examples/kubernetes/load-balancer.yaml
#   kubectl -n shop get service web-public    # shows the address as EXTERNAL-IP
#   curl http://ADDRESS                       # from any machine on that network
apiVersion: overlay.internal/v1
kind: AddressPool
metadata:
  name: lan
spec:
  addresses:
    - 198.51.100.80-198.51.100.99
    - 2001:db8:100::80/124
---
apiVersion: v1
kind: Service
metadata:
  name: web-public
  namespace: shop
spec:
  type: LoadBalancer
  ipFamilyPolicy: PreferDualStack
  selector:
    app: web
  ports:
    - name: http
      port: 80
      targetPort: http
