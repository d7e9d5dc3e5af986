# Two projects run this file, and so have the same service names.
x-network: &network { driver: "${DRIVER}", ipam: { driver: "${IPAM}" } }
services:
  web: { image: box }
  db: { image: box }
networks:
  default: *network
