# Three nodes, Prometheus and Grafana on one host. See "Containers" in docs/start/install.md.
#
# Clients connect to 127.0.0.1:7401, 7402 or 7403. Grafana is at http://127.0.0.1:3000.
name: roost

x-node: &node
  image: ${ROOST_IMAGE:-localhost/roost:0.1.0-rc.2}
  command: [node]
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  # Allows time for the node to transfer leadership and redirect its clients.
  stop_grace_period: 30s
  environment: &settings
    ROOST__DATA_DIR: /var/lib/roost
    # Client connections are unencrypted. The ports below are published on loopback only.
    ROOST__INSECURE: "true"
    ROOST__CANARY_INTERVAL_MS: "5000"
    ROOST_LISTEN__CLIENT: "[::]:7400"
    ROOST_LISTEN__WEB: "[::]:7700"
    ROOST_LISTEN__XMPP: "[::]:5222"
    ROOST_LISTEN__PEER: "[::]:7500"
    ROOST_LISTEN__HTTP: "[::]:7600"
    ROOST_CLUSTER__INITIAL_NODES: roost-1:7500,roost-2:7500,roost-3:7500
    # This default token is not secret, but only these containers can reach the peer port. To
    # generate a secret one, run `roost token`.
    ROOST_CLUSTER__TOKENS: ${ROOST_CLUSTER__TOKENS:-only-for-this-host-only-for-this-host-00000}
    # For `podman exec roost-1 /roost status`.
    ROOST_ADMIN_TOKEN_FILE: /var/lib/roost/admin.token
    XDG_CONFIG_HOME: /var/lib/roost

services:
  roost-1:
    <<: *node
    container_name: roost-1
    hostname: roost-1
    environment: {<<: *settings, ROOST__NAME: roost-1, ROOST_ADVERTISE__PEER: "roost-1:7500", ROOST_ADVERTISE__CLIENT: "127.0.0.1:7401"}
    ports: ["127.0.0.1:7401:7400", "127.0.0.1:7701:7700", "127.0.0.1:7801:5222"]
    volumes: ["roost-1:/var/lib/roost"]
  roost-2:
    <<: *node
    container_name: roost-2
    hostname: roost-2
    environment: {<<: *settings, ROOST__NAME: roost-2, ROOST_ADVERTISE__PEER: "roost-2:7500", ROOST_ADVERTISE__CLIENT: "127.0.0.1:7402"}
    ports: ["127.0.0.1:7402:7400", "127.0.0.1:7702:7700", "127.0.0.1:7802:5222"]
    volumes: ["roost-2:/var/lib/roost"]
  roost-3:
    <<: *node
    container_name: roost-3
    hostname: roost-3
    environment: {<<: *settings, ROOST__NAME: roost-3, ROOST_ADVERTISE__PEER: "roost-3:7500", ROOST_ADVERTISE__CLIENT: "127.0.0.1:7403"}
    ports: ["127.0.0.1:7403:7400", "127.0.0.1:7703:7700", "127.0.0.1:7803:5222"]
    volumes: ["roost-3:/var/lib/roost"]

  prometheus:
    image: docker.io/prom/prometheus:v3.5.0
    ports: ["127.0.0.1:9090:9090"]
    volumes:
    - ./prometheus.yaml:/etc/prometheus/prometheus.yml:ro
    - ../dashboards/rules:/etc/prometheus/rules:ro
    - prometheus:/prometheus

  grafana:
    image: docker.io/grafana/grafana:12.1.0
    ports: ["127.0.0.1:3000:3000"]
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /dashboards/overview.json
    volumes:
    - ./grafana:/etc/grafana/provisioning:ro
    - ../dashboards/grafana:/dashboards:ro

volumes: {roost-1: {}, roost-2: {}, roost-3: {}, prometheus: {}}
