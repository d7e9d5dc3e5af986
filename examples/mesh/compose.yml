# A shop of three services, for docs/guide/mesh.md: web calls api, and api calls stock. The programs know nothing of the mesh.

x-server: &server
  image: busybox
  command: httpd -f -p 8080 -h /www
  volumes: ["./www:/www:ro"]
  init: true

services:
  web:
    <<: *server
    container_name: mesh-web
    environment: { NAME: web, NEXT: "http://api.svc.overlay.internal:8080/" }
    ports: ["8000:8080"]
    labels:
      overlay.service.name: web
      overlay.service.port: "8080"
  api:
    <<: *server
    container_name: mesh-api
    environment: { NAME: api v1, NEXT: "http://stock.svc.overlay.internal:8080/items" }
    labels:
      role: api
      overlay.service.name: api
      overlay.service.port: "8080"
  # The next version of api. Every third request fails.
  api-next:
    <<: *server
    environment: { NAME: api v2, NEXT: "http://stock.svc.overlay.internal:8080/items", FAIL_EVERY: "3" }
    labels:
      role: api
      overlay.service.name: api-next
      overlay.service.port: "8080"
  stock:
    <<: *server
    labels:
      overlay.service.name: stock
      overlay.service.port: "8080"
      overlay.service.http: "true"
  # Some traffic to watch.
  visitor:
    image: busybox
    command: sh -c 'while sleep 1; do wget -qO /dev/null http://web.svc.overlay.internal:8080/; done'
    init: true

networks:
  default:
    driver: overlayd
    ipam: { driver: overlayd }
