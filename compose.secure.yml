# Three servers and a client with TLS, ACLs and gossip encryption:
#
#   docker compose -f compose.secure.yml up --build
#   docker exec server1 pyconsul ui                  prints a link that logs a browser in
#   docker exec server1 cat /data/admin.token        prints a management token
#
# `prepare` generates the secrets once. Each agent receives only its own secret, and needs it only on first start.
# The directory `cluster` has your configuration files and the backups. See docs/guides/compose.md.

# A stopped server stays a voter, so that any two volumes bring the cluster back.
x-voter: &voter "leave_on_terminate = false, skip_leave_on_interrupt = true"
x-server-config: &server-config "${CLUSTER_DIR:-./cluster}/config/servers:/config.d:ro,z"
x-agent: &agent
  image: pyconsul
  pull_policy: never
  restart: unless-stopped
  stop_grace_period: 15s
  depends_on:
    prepare: {condition: service_completed_successfully}
x-server: &server
  <<: *agent
  command: [-join-token-file, /secret/token, -hcl, *voter, -config-dir, /config.d,
            -retry-join, server1, -retry-join, server2, -retry-join, server3]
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
        umask 077
        pyconsul cluster prepare -out /founder
        echo "$${SERVER_TOKEN:-$$(cat /founder/server.token)}" > /servers/token
        echo "$${CLIENT_TOKEN:-$$(cat /founder/client.token)}" > /clients/token
        rm -rf /founder/restore
        if [ -d /restore ]; then
          mkdir /founder/restore
          cp /restore/newest.backup /restore/backup.key /founder/restore
          echo "-init -restore /secret/restore/newest.backup -backup-key-file /secret/restore/backup.key" > /founder/flags
        # If server1 has lost its volume and starts first, only the other volumes show that the cluster exists.
        elif [ -e /server2/enrollment.json ] || [ -e /server3/enrollment.json ] || [ -e /client1/enrollment.json ]; then
          cp /servers/token /founder/token
          echo "-join-token-file /secret/token" > /founder/flags
        else
          echo "-init -init-file /secret/init.secret" > /founder/flags
        fi
        chown -R pyconsul /founder /servers /clients
    volumes:
      - founder:/founder
      - servers:/servers
      - clients:/clients
      - secure-server2:/server2:ro
      - secure-server3:/server3:ro
      - secure-client1:/client1:ro
  server1:
    <<: *server
    hostname: server1
    container_name: server1
    command: [sh, -ec, 'flags=$$(cat /secret/flags); exec start $$flags "$$@"', sh,
              -hcl, *voter, -config-dir, /config.d, -retry-join, server2, -retry-join, server3]
    # A login link is valid only on the agent that created it, and only a server has admin.token.
    ports: ["${PUBLISH_ON:-127.0.0.1}:8500:8500"]
    volumes:
      - secure-server1:/data
      - founder:/secret:ro
      - *server-config
      - ${CLUSTER_DIR:-./cluster}/backups/server1:/data/backups:z
  server2:
    <<: *server
    hostname: server2
    container_name: server2
    volumes:
      - secure-server2:/data
      - servers:/secret:ro
      - *server-config
      - ${CLUSTER_DIR:-./cluster}/backups/server2:/data/backups:z
  server3:
    <<: *server
    hostname: server3
    container_name: server3
    volumes:
      - secure-server3:/data
      - servers:/secret:ro
      - *server-config
      - ${CLUSTER_DIR:-./cluster}/backups/server3:/data/backups:z
  client1:
    <<: *agent
    hostname: client1
    container_name: client1
    command: [-join-token-file, /secret/token, -config-dir, /config.d,
              -retry-join, server1, -retry-join, server2, -retry-join, server3]
    ports:
      - "${PUBLISH_ON:-127.0.0.1}:8600:53/udp"
      - "${PUBLISH_ON:-127.0.0.1}:8600:53/tcp"
    volumes:
      - secure-client1:/data
      - clients:/secret:ro
      - ${CLUSTER_DIR:-./cluster}/config/clients:/config.d:ro,z
volumes:
  founder:
  servers:
  clients:
  secure-server1:
  secure-server2:
  secure-server3:
  secure-client1:
