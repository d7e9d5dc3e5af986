# nginx in front of an application that uses PostgreSQL and Redis. They are the machine's own programs.
x-network: &network { driver: "${DRIVER}", ipam: { driver: "${IPAM}" } }
services:
  proxy: { image: box, networks: [front], ports: ["8080:80"] }
  app: { image: box, networks: [front, back], volumes: &programs ["/usr:/usr:ro"], command: httpd -f -p 8080 -h /www }
  cache: { image: box, networks: [back], volumes: *programs, command: redis-server --protected-mode no }
  db:
    image: box
    networks: [back]
    volumes: *programs
    user: nobody
    environment: { PGDATA: /tmp/data }
    command:
      - sh
      - -ec
      - |
        cd /usr/lib/postgresql/*/bin
        ./initdb --no-sync
        echo 'host all all all trust' >>/tmp/data/pg_hba.conf
        exec ./postgres -h '*' -k /tmp
networks:
  front: *network
  back: { <<: *network, internal: true }
