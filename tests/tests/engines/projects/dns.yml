# Containers with their own DNS settings.
x-network: &network { driver: "${DRIVER}", ipam: { driver: "${IPAM}" } }
services:
  filtered: { image: box, dns: [192.0.2.4] }
  searching: { image: box, dns_search: [example], dns_opt: ["ndots:2"] }
  db: { image: box }
networks:
  default: *network
