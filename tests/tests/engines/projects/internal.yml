# Internal networks, and a container that has no other. The application filters reverse paths strictly, as on RHEL.
x-network: &network { driver: "${DRIVER}", ipam: { driver: "${IPAM}" } }
services:
  app: { image: box, networks: [front, data], sysctls: { net.ipv4.conf.all.rp_filter: 1 } }
  backup: { image: box, networks: [data, vault] }
  db: { image: box, networks: [data] }
  store: { image: box, networks: [vault] }
networks:
  front: *network
  data: { <<: *network, internal: true }
  vault: { <<: *network, internal: true }
