# Containers of a compose file on the overlay: the same file on several hosts, and the services of all reach each other, by their
# names (`web.ctr.overlay.internal`) too. Before, on each host: `overlayctl plugin docker install`.
# The network of the cluster is called PROJECT_default.

services:
  web:
    image: shop/web
    command: httpd -f -p 80 -h /
  client:
    image: shop/client
    command: sleep 3600

networks:
  default:
    driver: overlayd
    ipam:
      driver: overlayd

# podman-compose refuses the `ipam` lines, which Docker needs. After `overlayctl plugin podman install`, write this instead:
#
# networks:
#   default:
#     driver: overlayd
