# Aliases, host names and names with dots. `nas` and `www.example` also exist outside.
x-network: &network { driver: "${DRIVER}", ipam: { driver: "${IPAM}" } }
services:
  web: { image: box, hostname: Portal, networks: [meet.here] }
  other: { image: box }
  xmpp:
    image: box
    container_name: realtime.chat
    hostname: mail.example
    networks: { meet.here: { aliases: [xmpp.meet.here, nas, www.example] } }
networks:
  default: *network
  meet.here: *network
