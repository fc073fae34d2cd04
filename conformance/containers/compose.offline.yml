# Keeps the packets of both compose files on this machine. tests/support/docker_cleanup.py explains each setting.
x-offline: &offline
  dns: [127.0.0.1]
  environment: {PYCONSUL_RECURSORS: none}
services:
  server1: *offline
  server2: *offline
  server3: *offline
  client1: *offline
networks:
  default:
    ipam:
      config: [{subnet: 172.28.8.0/24}]
