# A container in another one's network namespace.
x-network: &network { driver: "${DRIVER}", ipam: { driver: "${IPAM}" } }
services:
  vpn: { image: box }
  client: { image: box, network_mode: "service:vpn", environment: { PORT: 81 } }
  index: { image: box }
networks:
  default: *network
