# Three servers and a client: `docker compose up --build` (or docker-compose 1.29).
# The servers can be started and restarted in any order. Ports are published on localhost only.
# This cluster has no ACLs. For one that other machines may use, see compose.secure.yml.
# The agents also read the files in cluster/config/servers or cluster/config/clients. See docs/guides/compose.md.

# A stopped server stays a voter, so that any two volumes bring the cluster back.
x-voter: &voter "leave_on_terminate = false, skip_leave_on_interrupt = true"
x-server-config: &server-config "${CLUSTER_DIR:-./cluster}/config/servers:/config.d:ro,z"
x-agent: &agent
  image: pyconsul
  restart: unless-stopped
  stop_grace_period: 15s
  # server1 builds the image for all services.
  pull_policy: never
  depends_on: [server1]
x-server: &server
  <<: *agent
  command: [-server, -bootstrap-expect, "3", -hcl, *voter, -config-dir, /config.d,
            -retry-join, server1, -retry-join, server2, -retry-join, server3]
services:
  server1:
    <<: *server
    build: .
    depends_on: []
    hostname: server1
    container_name: server1
    volumes: ["server1:/data", *server-config]
  server2:
    <<: *server
    hostname: server2
    container_name: server2
    volumes: ["server2:/data", *server-config]
  server3:
    <<: *server
    hostname: server3
    container_name: server3
    volumes: ["server3:/data", *server-config]
  client1:
    <<: *agent
    hostname: client1
    container_name: client1
    command: [-config-dir, /config.d, -retry-join, server1, -retry-join, server2, -retry-join, server3]
    ports:
      - "${PUBLISH_ON:-127.0.0.1}:8400:8400"
      - "${PUBLISH_ON:-127.0.0.1}:8500:8500"
      - "${PUBLISH_ON:-127.0.0.1}:8600:53/udp"
      - "${PUBLISH_ON:-127.0.0.1}:8600:53/tcp"
    volumes: ["client1:/data", "${CLUSTER_DIR:-./cluster}/config/clients:/config.d:ro,z"]
volumes:
  server1:
  server2:
  server3:
  client1:
