# An application between a front and a back network, in both families.
x-network: &network { driver: "${DRIVER}", ipam: { driver: "${IPAM}" } }
services:
  proxy: { image: box, networks: [front] }
  app: { image: box, networks: [front, back] }
  worker: { image: box, networks: [front, back] }
  db: { image: box, networks: [back] }
networks:
  front: { <<: *network, enable_ipv6: true }
  back: { <<: *network, enable_ipv6: true }
