# Services that wait for the health of others.
x-network: &network { driver: "${DRIVER}", ipam: { driver: "${IPAM}" } }
services:
  db:
    image: box
    healthcheck: &health { test: [CMD, wget, -qO-, "http://db/hello"], interval: 1s, retries: 120 }
  api: { image: box, healthcheck: *health, depends_on: { db: { condition: service_healthy } } }
  web: { image: box, healthcheck: *health, depends_on: { api: { condition: service_healthy } } }
networks:
  default: *network
