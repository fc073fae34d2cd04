# Three servers and a client with TLS, ACLs and gossip encryption:
#
#   docker compose -f compose.secure.yml up --build
#   docker exec server1 pyconsul ui                  prints a link that logs a browser in
#   docker exec server1 cat /data/admin.token        prints a management token
#
# `prepare` generates the secrets once. Each agent receives only its own secret, and needs it only on first start.
x-agent: &agent
  image: pyconsul
  pull_policy: never
  restart: unless-stopped
  stop_grace_period: 15s
  depends_on:
    prepare: {condition: service_completed_successfully}
x-joining: &joining
  <<: *agent
  command: [-join-token-file, /secret/token, -retry-join, server1, -retry-join, server2, -retry-join, server3]
services:
  prepare:
    image: pyconsul
    build: .
    network_mode: none
    healthcheck: {disable: true}
    command:
      - sh
      - -ec
      - |
        pyconsul cluster prepare -out /founder
        cp /founder/server.token /servers/token
        cp /founder/client.token /clients/token
        chown -R pyconsul /founder /servers /clients
    volumes: ["founder:/founder", "servers:/servers", "clients:/clients"]
  server1:
    <<: *agent
    hostname: server1
    container_name: server1
    command: [-init, -init-file, /secret/init.secret, -retry-join, server2, -retry-join, server3]
    # A login link is valid only on the agent that created it, and only a server has admin.token.
    ports: ["${PUBLISH_ON:-127.0.0.1}:8500:8500"]
    volumes: ["secure-server1:/data", "founder:/secret:ro"]
  server2:
    <<: *joining
    hostname: server2
    container_name: server2
    volumes: ["secure-server2:/data", "servers:/secret:ro"]
  server3:
    <<: *joining
    hostname: server3
    container_name: server3
    volumes: ["secure-server3:/data", "servers:/secret:ro"]
  client1:
    <<: *joining
    hostname: client1
    container_name: client1
    ports:
      - "${PUBLISH_ON:-127.0.0.1}:8600:53/udp"
      - "${PUBLISH_ON:-127.0.0.1}:8600:53/tcp"
    volumes: ["secure-client1:/data", "clients:/secret:ro"]
volumes:
  founder:
  servers:
  clients:
  secure-server1:
  secure-server2:
  secure-server3:
  secure-client1:
