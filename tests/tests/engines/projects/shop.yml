# Three tiers without labels. Each also listens on port 9000, which nobody needs.
x-tier: &tier { image: box, volumes: ["/usr:/usr:ro", "/etc/ssl:/etc/ssl:ro", "/srv/firewall:/work:ro"] }
services:
  web: { <<: *tier, command: sh -c "httpd -p 9000 && serve", ports: ["8080:80"] }
  app: { <<: *tier, command: sh -c "httpd -p 9000 && httpd -f -p 8080 -h /work" }
  db: { <<: *tier, command: sh -c "httpd -p 9000 && redis-server --protected-mode no" }
networks:
  default: { driver: "${DRIVER}", ipam: { driver: "${IPAM}" }, enable_ipv6: true }
