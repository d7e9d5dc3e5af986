# More replicas than one record of names holds.
x-network: &network { driver: "${DRIVER}", ipam: { driver: "${IPAM}" } }
services:
  web: { image: box }
  worker: { image: box, deploy: { replicas: 5 } }
networks:
  default: { <<: *network, enable_ipv6: true }
