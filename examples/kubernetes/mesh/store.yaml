# Three small services for docs/guide/kubernetes-gateway.md. `web` calls `api` and `stock`, and `api-next` is the next release of `api`.
apiVersion: v1
kind: Namespace
metadata: { name: store }
---
apiVersion: v1
kind: ConfigMap
metadata: { name: pages, namespace: store }
data:
  web: |
    #!/bin/sh
    printf 'Content-Type: text/plain\r\n\r\n'
    wget -qO- http://api/items 2>&1
    wget -qO- http://stock/ 2>&1
  v1: |
    api v1
  v2: |
    api v2
  admin: |
    all orders
  # It fails every second request.
  stock: |
    #!/bin/sh
    if rm /tmp/tired 2>/dev/null; then printf 'Status: 503 Service Unavailable\r\n\r\n'; exit; fi
    touch /tmp/tired
    printf 'Content-Type: text/plain\r\n\r\n7 in stock\n'
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: web, namespace: store }
spec:
  selector: { matchLabels: { app: web } }
  template:
    metadata: { labels: { app: web } }
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: server
          image: busybox:stable
          command: [httpd, -f, -p, "8080", -h, /www]
          readinessProbe: { tcpSocket: { port: 8080 }, periodSeconds: 1 }
          volumeMounts: [{ name: pages, mountPath: /www }]
      volumes: [{ name: pages, configMap: { name: pages, defaultMode: 0555, items: [{ key: web, path: cgi-bin/index.cgi }] } }]
---
apiVersion: v1
kind: Service
metadata: { name: web, namespace: store }
spec: { selector: { app: web }, ports: [{ name: http, port: 80, targetPort: 8080 }] }
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: api, namespace: store }
spec:
  selector: { matchLabels: { app: api } }
  template:
    metadata: { labels: { app: api, tier: api } }
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: server
          image: busybox:stable
          command: [httpd, -f, -p, "8080", -h, /www]
          readinessProbe: { tcpSocket: { port: 8080 }, periodSeconds: 1 }
          volumeMounts: [{ name: pages, mountPath: /www }]
      volumes: [{ name: pages, configMap: { name: pages, defaultMode: 0555, items: [{ key: v1, path: items }, { key: admin, path: admin }] } }]
---
apiVersion: v1
kind: Service
metadata: { name: api, namespace: store }
spec: { selector: { app: api }, ports: [{ name: http, port: 80, targetPort: 8080 }] }
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: api-next, namespace: store }
spec:
  selector: { matchLabels: { app: api-next } }
  template:
    metadata: { labels: { app: api-next, tier: api } }
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: server
          image: busybox:stable
          command: [httpd, -f, -p, "8080", -h, /www]
          readinessProbe: { tcpSocket: { port: 8080 }, periodSeconds: 1 }
          volumeMounts: [{ name: pages, mountPath: /www }]
      volumes: [{ name: pages, configMap: { name: pages, defaultMode: 0555, items: [{ key: v2, path: items }, { key: admin, path: admin }] } }]
---
apiVersion: v1
kind: Service
metadata: { name: api-next, namespace: store }
spec: { selector: { app: api-next }, ports: [{ name: http, port: 80, targetPort: 8080 }] }
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: stock, namespace: store }
spec:
  selector: { matchLabels: { app: stock } }
  template:
    metadata: { labels: { app: stock } }
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: server
          image: busybox:stable
          command: [httpd, -f, -p, "8080", -h, /www]
          readinessProbe: { tcpSocket: { port: 8080 }, periodSeconds: 1 }
          volumeMounts: [{ name: pages, mountPath: /www }]
      volumes: [{ name: pages, configMap: { name: pages, defaultMode: 0555, items: [{ key: stock, path: cgi-bin/index.cgi }] } }]
---
apiVersion: v1
kind: Service
metadata: { name: stock, namespace: store }
spec: { selector: { app: stock }, ports: [{ name: http, port: 80, targetPort: 8080 }] }
