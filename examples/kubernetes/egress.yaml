# Pods with the label app=billing in the namespace `default` leave the cluster with a fixed source address, which a firewall can
# allow. Replace the addresses with unused ones of the gateways' subnet, and the gateways with the names of your Nodes.
#
#   kubectl apply -f examples/kubernetes/egress.yaml
#   kubectl run billing --labels=app=billing --image=busybox:stable -- sleep 3600
#   kubectl exec billing -- wget -qO- http://SERVER    # the server's log shows the address
apiVersion: overlay.internal/v1
kind: EgressAddress
metadata:
  name: billing
spec:
  addresses: [198.51.100.50, "2001:db8:100::50"]
  # One of them sends the pods' traffic, and the other takes over if it fails.
  gateways: [worker-1, worker-2]
  namespaceSelector:
    matchLabels:
      kubernetes.io/metadata.name: default
  podSelector:
    matchLabels:
      app: billing
  # The pods reach these with the address of their node, as all other pods do.
  except: [10.0.0.0/8]
