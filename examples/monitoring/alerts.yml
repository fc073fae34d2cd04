groups:
  - name: consul
    rules:
      # Every server counts the findings for the whole datacenter, including those about certificates and backups.
      - alert: ConsulBroken
        expr: max by (kind) (consul_agent_findings{severity="critical"}) > 0
        for: 1m
        annotations: {summary: "{{ $labels.kind }}: run `pyconsul troubleshoot` to see the affected nodes and the fix"}
      - alert: ConsulWillBreak
        expr: max by (kind) (consul_agent_findings{severity="warning"}) > 0
        for: 10m
        annotations: {summary: "{{ $labels.kind }}: run `pyconsul troubleshoot` to see the affected nodes and the fix"}
      # Members that run Consul are always reported as unobserved.
      - alert: ConsulNotObserved
        expr: max by (kind) (consul_agent_findings{severity="unknown", kind!="agent-unobserved"}) > 0
        for: 10m
        annotations: {summary: "{{ $labels.kind }}: the health of an agent is not known"}
      - alert: ConsulServiceDown
        expr: max by (service) (consul_health_service_down) > 0
        for: 1m
        annotations: {summary: "{{ $labels.service }} has no healthy instance: run `pyconsul status` to see why"}
      - alert: ConsulProblem
        expr: max by (kind) (consul_health_problems{kind!="service"}) > 0
        for: 5m
        annotations: {summary: "A problem of the kind {{ $labels.kind }}: run `pyconsul status` to see it"}
      # Replace 3 with your number of servers. A count is needed because a dead server's scrape target disappears
      # when autopilot removes the server.
      - alert: ConsulServerDown
        expr: (sum(up{job="consul"}) or vector(0)) < 3
        for: 1m
        annotations: {summary: "Only {{ $value }} servers are responding"}
      - alert: ConsulNoLeader
        expr: absent(consul_server_isLeader{job="consul"} == 1)
        for: 30s
        annotations: {summary: "The cluster has no leader: writes will fail until a quorum of servers is back"}
      # Servers without a leader report 0 too, which ConsulNoLeader covers.
      - alert: ConsulNoFailureTolerance
        expr: max(consul_autopilot_failure_tolerance and consul_server_isLeader == 1) == 0
        for: 5m
        annotations: {summary: "The cluster will lose quorum if one more server fails"}
      - alert: ConsulElections
        expr: sum(increase(consul_raft_state_candidate[15m])) > 3
        annotations: {summary: "The leader keeps changing: check the servers' network and disks"}
      - alert: ConsulSlowCommits
        expr: consul_raft_commitTime{quantile="0.99"} > 500
        for: 10m
        annotations: {summary: "Writes on {{ $labels.instance }} take {{ $value }} ms: is the disk slow?"}
      - alert: ConsulEventLoopLate
        expr: consul_runtime_event_loop_lag_ms > 1000
        for: 5m
        annotations: {summary: "{{ $labels.instance }} is not getting enough CPU time"}
