# A fixed subnet stays on a bridge, and the overlay is a second network.
x-network: &network { driver: "${DRIVER}", ipam: { driver: "${IPAM}" } }
services:
  filter: { image: box, networks: { fixed: { ipv4_address: 172.30.9.2 }, shared: } }
  upstream: { image: box, networks: { fixed: { ipv4_address: 172.30.9.3 } } }
  dashboard: { image: box, networks: [shared] }
networks:
  fixed: { ipam: { config: [subnet: 172.30.9.0/24] } }
  shared: *network
