groups:
  - name: consul
    rules:
      # Every server counts the findings of the whole datacenter, those of certificates and backups among them.
      - alert: ConsulBroken
        expr: max by (kind) (consul_agent_findings{severity="critical"}) > 0
        for: 1m
        annotations: {summary: "{{ $labels.kind }}: `pyconsul troubleshoot` says where, and what to do"}
      - alert: ConsulWillBreak
        expr: max by (kind) (consul_agent_findings{severity="warning"}) > 0
        for: 10m
        annotations: {summary: "{{ $labels.kind }}: `pyconsul troubleshoot` says where, and what to do"}
      # Members that are Consul or an earlier release are always unobserved.
      - alert: ConsulNotObserved
        expr: max by (kind) (consul_agent_findings{severity="unknown", kind!="agent-unobserved"}) > 0
        for: 10m
        annotations: {summary: "{{ $labels.kind }}: the health of an agent is not known"}
      - alert: ConsulServiceDown
        expr: max by (service) (consul_health_instances{status="healthy"}) == 0
        for: 1m
        annotations: {summary: "{{ $labels.service }} has no healthy instance: `pyconsul status` says why"}
      # Set 3 to your number of servers. They are counted because autopilot removes a dead one, and with it its target.
      - alert: ConsulServerDown
        expr: (sum(up{job="consul"}) or vector(0)) < 3
        for: 1m
        annotations: {summary: "Only {{ $value }} servers answer"}
      - alert: ConsulNoLeader
        expr: absent(consul_server_isLeader{job="consul"} == 1)
        for: 30s
        annotations: {summary: "No server leads: nothing can be written until a quorum of servers is back"}
      - alert: ConsulNoFailureTolerance
        expr: max(consul_autopilot_failure_tolerance) == 0
        for: 5m
        annotations: {summary: "The next server that fails takes the quorum with it"}
      - alert: ConsulElections
        expr: sum(increase(consul_raft_state_candidate[15m])) > 3
        annotations: {summary: "Leaders change again and again: look at the network and the disks of the servers"}
      - alert: ConsulSlowCommits
        expr: consul_raft_commitTime{quantile="0.99"} > 500
        for: 10m
        annotations: {summary: "Writes on {{ $labels.instance }} take {{ $value }} ms: is the disk slow?"}
      - alert: ConsulEventLoopLate
        expr: consul_runtime_event_loop_lag_ms > 1000
        for: 5m
        annotations: {summary: "{{ $labels.instance }} has too little processor time"}
