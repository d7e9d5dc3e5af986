# Every client resolves its servers once, when it starts. `run` has the commands.
x-service: &service { image: servers, restart: always, stop_signal: SIGKILL }
services:
  web:
    <<: *service
    command: [run, web]
    # The bridge sorts first, and so has the default route.
    networks: [beside, default]
    labels: { overlay.service.host: "${SITE}", overlay.service.port: "80", overlay.service.check.interval: 1s }
  client: { <<: *service, command: [run, client] }
  sentinel: { <<: *service, command: [run, sentinel] }
  replica: { <<: *service, command: [run, replica] }
  api: { <<: *service, command: [run, api] }
  worker: { <<: *service, command: [run, worker] }
  db: { <<: *service, command: [run, db], user: nobody }
  master: { <<: *service, command: [run, master] }
networks:
  default: { driver: "${DRIVER}", ipam: { driver: "${IPAM}" }, enable_ipv6: true }
  # Only the copy on the overlay has a site, so each copy gets a subnet of its own.
  beside: { enable_ipv6: true, ipam: { config: [subnet: "fd99:${SITE:+1}0::/64"] } }
