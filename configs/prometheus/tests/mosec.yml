# Each alert has a test case in which it fires and a test case in which it does not. tests/features/observability checks this.
rule_files: [../rules/mosec.yml]
evaluation_interval: 15s

tests:
  - name: a process is down
    interval: 1m
    input_series:
      - series: up{job="mosec-agent", instance="agent-1"}
        values: 1 1 0x20
      - series: up{job="mosec-agent", instance="agent-2"}
        values: 1x22
    promql_expr_test:
      - expr: ALERTS{alertname="MosecProcessDown", alertstate="firing"}
        eval_time: 20m
        exp_samples:
          - labels: 'ALERTS{alertname="MosecProcessDown", alertstate="firing", severity="warning", job="mosec-agent", instance="agent-1"}'
            value: 1
  - name: a scrape fails once, and a process of another project is down
    interval: 1m
    input_series:
      - series: up{job="mosec-agent", instance="agent-1"}
        values: 1x10 0 1x20
      - series: up{job="node-exporter", instance="agent-1"}
        values: 0x22
    promql_expr_test:
      - expr: ALERTS{alertname="MosecProcessDown", alertstate="firing"}
        eval_time: 20m
        exp_samples: []
  - name: all gateways are down
    interval: 1m
    input_series:
      - series: up{job="mosec-gateway", instance="gateway-1"}
        values: 0x22
      - series: up{job="mosec-gateway", instance="gateway-2"}
        values: 0x22
    promql_expr_test:
      - expr: ALERTS{alertname="MosecAllProcessesDown", alertstate="firing"}
        eval_time: 20m
        exp_samples:
          - labels: 'ALERTS{alertname="MosecAllProcessesDown", alertstate="firing", severity="critical", job="mosec-gateway"}'
            value: 1
  - name: one of two gateways is down
    interval: 1m
    input_series:
      - series: up{job="mosec-gateway", instance="gateway-1"}
        values: 0x22
      - series: up{job="mosec-gateway", instance="gateway-2"}
        values: 1x22
    promql_expr_test:
      - expr: ALERTS{alertname="MosecAllProcessesDown", alertstate="firing"}
        eval_time: 20m
        exp_samples: []
  - name: the cluster needs 45 seconds to start
    interval: 15s
    input_series:
      - series: up{job="mosec-gateway", instance="gateway-1"}
        values: 0x2 1x40
      - series: up{job="mosec-gateway", instance="gateway-2"}
        values: 0x2 1x40
    promql_expr_test:
      - expr: ALERTS{alertname=~"Mosec(All)?Process(es)?Down", alertstate="pending"}
        eval_time: 30s
        exp_samples:
          - labels: 'ALERTS{alertname="MosecProcessDown", alertstate="pending", severity="warning", job="mosec-gateway", instance="gateway-1"}'
            value: 1
          - labels: 'ALERTS{alertname="MosecProcessDown", alertstate="pending", severity="warning", job="mosec-gateway", instance="gateway-2"}'
            value: 1
          - labels: 'ALERTS{alertname="MosecAllProcessesDown", alertstate="pending", severity="critical", job="mosec-gateway"}'
            value: 1
      - expr: ALERTS{alertname=~"Mosec(All)?Process(es)?Down"}
        eval_time: 45s
        exp_samples: []
  - name: a process uses 900 of 1024 file descriptors
    interval: 1m
    input_series:
      - series: process_open_fds{job="mosec-gateway", instance="gateway-1"}
        values: 900x22
      - series: process_max_fds{job="mosec-gateway", instance="gateway-1"}
        values: 1024x22
    promql_expr_test:
      - expr: ALERTS{alertname="MosecOpenFilesNearLimit", alertstate="firing"}
        eval_time: 20m
        exp_samples:
          - labels: 'ALERTS{alertname="MosecOpenFilesNearLimit", alertstate="firing", severity="warning", job="mosec-gateway", instance="gateway-1"}'
            value: 1
  - name: a process uses half of its file descriptors
    interval: 1m
    input_series:
      - series: process_open_fds{job="mosec-gateway", instance="gateway-1"}
        values: 512x22
      - series: process_max_fds{job="mosec-gateway", instance="gateway-1"}
        values: 1024x22
    promql_expr_test:
      - expr: ALERTS{alertname="MosecOpenFilesNearLimit", alertstate="firing"}
        eval_time: 20m
        exp_samples: []
  - name: the certificate expires in ten days
    interval: 1m
    input_series:
      - series: mosec_certificate_expiry_timestamp_seconds{job="mosec-agent", instance="agent-1"}
        values: 864000x130
    promql_expr_test:
      - expr: ALERTS{alertname="MosecCertificateNotRenewed", alertstate="firing"}
        eval_time: 2h
        exp_samples:
          - labels: 'ALERTS{alertname="MosecCertificateNotRenewed", alertstate="firing", severity="warning", job="mosec-agent", instance="agent-1"}'
            value: 1
  - name: the certificate expires in thirty days
    interval: 1m
    input_series:
      - series: mosec_certificate_expiry_timestamp_seconds{job="mosec-agent", instance="agent-1"}
        values: 2592000x130
    promql_expr_test:
      - expr: ALERTS{alertname="MosecCertificateNotRenewed", alertstate="firing"}
        eval_time: 2h
        exp_samples: []
  - name: the certificate expires in a day
    interval: 1m
    input_series:
      - series: mosec_certificate_expiry_timestamp_seconds{job="mosec-agent", instance="agent-1"}
        values: 90000x22
    promql_expr_test:
      - expr: ALERTS{alertname="MosecCertificateExpiresSoon", alertstate="firing"}
        eval_time: 20m
        exp_samples:
          - labels: 'ALERTS{alertname="MosecCertificateExpiresSoon", alertstate="firing", severity="critical", job="mosec-agent", instance="agent-1"}'
            value: 1
  - name: the certificate expires in ten days
    interval: 1m
    input_series:
      - series: mosec_certificate_expiry_timestamp_seconds{job="mosec-agent", instance="agent-1"}
        values: 864000x22
    promql_expr_test:
      - expr: ALERTS{alertname="MosecCertificateExpiresSoon", alertstate="firing"}
        eval_time: 20m
        exp_samples: []
  - name: the leader stops and no other is elected
    interval: 1m
    input_series:
      - series: mosec_control_plane_leader{job="mosec-control-plane", instance="control-1"}
        values: 1x10 stale
      - series: mosec_control_plane_leader{job="mosec-control-plane", instance="control-2"}
        values: 0x22
      - series: mosec_control_plane_leader{job="mosec-control-plane", instance="control-3"}
        values: 0x22
    promql_expr_test:
      - expr: ALERTS{alertname="MosecNoLeader", alertstate="firing"}
        eval_time: 20m
        exp_samples:
          - labels: 'ALERTS{alertname="MosecNoLeader", alertstate="firing", severity="critical"}'
            value: 1
  - name: the leader stops and another member is elected
    interval: 1m
    input_series:
      - series: mosec_control_plane_leader{job="mosec-control-plane", instance="control-1"}
        values: 1x10 stale
      - series: mosec_control_plane_leader{job="mosec-control-plane", instance="control-2"}
        values: 0x10 1x20
      - series: mosec_control_plane_leader{job="mosec-control-plane", instance="control-3"}
        values: 0x22
    promql_expr_test:
      - expr: ALERTS{alertname="MosecNoLeader", alertstate="firing"}
        eval_time: 20m
        exp_samples: []
  - name: one of three members is down
    interval: 1m
    input_series:
      - series: up{job="mosec-control-plane", instance="control-1"}
        values: 1x22
      - series: up{job="mosec-control-plane", instance="control-2"}
        values: 1x22
      - series: up{job="mosec-control-plane", instance="control-3"}
        values: 0x22
      - series: mosec_control_plane_members{job="mosec-control-plane", instance="control-1"}
        values: 3x22
      - series: mosec_control_plane_members{job="mosec-control-plane", instance="control-2"}
        values: 3x22
    promql_expr_test:
      - expr: ALERTS{alertname="MosecQuorumAtRisk", alertstate="firing"}
        eval_time: 20m
        exp_samples:
          - labels: 'ALERTS{alertname="MosecQuorumAtRisk", alertstate="firing", severity="warning"}'
            value: 1
  - name: one of five members is down
    interval: 1m
    input_series:
      - series: up{job="mosec-control-plane", instance="control-1"}
        values: 1x22
      - series: up{job="mosec-control-plane", instance="control-2"}
        values: 1x22
      - series: up{job="mosec-control-plane", instance="control-3"}
        values: 1x22
      - series: up{job="mosec-control-plane", instance="control-4"}
        values: 1x22
      - series: up{job="mosec-control-plane", instance="control-5"}
        values: 0x22
      - series: mosec_control_plane_members{job="mosec-control-plane", instance="control-1"}
        values: 5x22
    promql_expr_test:
      - expr: ALERTS{alertname="MosecQuorumAtRisk", alertstate="firing"}
        eval_time: 20m
        exp_samples: []
  - name: a cluster with a single member
    interval: 1m
    input_series:
      - series: up{job="mosec-control-plane", instance="control-1"}
        values: 1x22
      - series: mosec_control_plane_members{job="mosec-control-plane", instance="control-1"}
        values: 1x22
    promql_expr_test:
      - expr: ALERTS{alertname="MosecQuorumAtRisk", alertstate="firing"}
        eval_time: 20m
        exp_samples: []
  - name: a member is isolated
    interval: 1m
    input_series:
      - series: mosec_control_plane_leader_known{job="mosec-control-plane", instance="control-3"}
        values: 1x5 0x20
    promql_expr_test:
      - expr: ALERTS{alertname="MosecMemberWithoutLeader", alertstate="firing"}
        eval_time: 20m
        exp_samples:
          - labels: 'ALERTS{alertname="MosecMemberWithoutLeader", alertstate="firing", severity="warning", job="mosec-control-plane", instance="control-3"}'
            value: 1
  - name: a member has no leader for a minute, because of an election
    interval: 1m
    input_series:
      - series: mosec_control_plane_leader_known{job="mosec-control-plane", instance="control-3"}
        values: 1x18 0 1x5
    promql_expr_test:
      - expr: ALERTS{alertname="MosecMemberWithoutLeader", alertstate="firing"}
        eval_time: 20m
        exp_samples: []
  - name: the leader changes repeatedly
    interval: 1m
    input_series:
      - series: mosec_control_plane_leaderships_total{job="mosec-control-plane", instance="control-1"}
        values: 1 1 1 1 2 2 2 2 3 3 3 3 4 4 4 4 5 5 5 5 6 6 6 6
      - series: mosec_control_plane_leaderships_total{job="mosec-control-plane", instance="control-2"}
        values: 0 0 1 1 1 1 2 2 2 2 3 3 3 3 4 4 4 4 5 5 5 5 6 6
    promql_expr_test:
      - expr: ALERTS{alertname="MosecFrequentLeaderChanges", alertstate="firing"}
        eval_time: 20m
        exp_samples:
          - labels: 'ALERTS{alertname="MosecFrequentLeaderChanges", alertstate="firing", severity="warning", job="mosec-control-plane"}'
            value: 1
  - name: the leader changes once after nine failed elections
    interval: 1m
    input_series:
      - series: mosec_control_plane_leaderships_total{job="mosec-control-plane", instance="control-1"}
        values: 4x10 4x20
      - series: mosec_control_plane_leaderships_total{job="mosec-control-plane", instance="control-2"}
        values: 2x10 3x20
      - series: mosec_control_plane_term{job="mosec-control-plane", instance="control-1"}
        values: 7x10 17x20
      - series: mosec_control_plane_term{job="mosec-control-plane", instance="control-2"}
        values: 7x10 17x20
    promql_expr_test:
      - expr: ALERTS{alertname="MosecFrequentLeaderChanges", alertstate="firing"}
        eval_time: 20m
        exp_samples: []
  - name: a member falls behind
    interval: 1m
    input_series:
      - series: mosec_control_plane_replication_lag_entries{job="mosec-control-plane", instance="control-1", member="3"}
        values: 0+500x30
    promql_expr_test:
      - expr: ALERTS{alertname="MosecMemberLags", alertstate="firing"}
        eval_time: 20m
        exp_samples:
          - labels: 'ALERTS{alertname="MosecMemberLags", alertstate="firing", severity="warning", job="mosec-control-plane", instance="control-1", member="3"}'
            value: 1
  - name: a member catches up
    interval: 1m
    input_series:
      - series: mosec_control_plane_replication_lag_entries{job="mosec-control-plane", instance="control-1", member="3"}
        values: 5000 4000 2000 0x30
    promql_expr_test:
      - expr: ALERTS{alertname="MosecMemberLags", alertstate="firing"}
        eval_time: 20m
        exp_samples: []
  - name: a member does not apply its log entries
    interval: 1m
    input_series:
      - series: mosec_control_plane_apply_lag_entries{job="mosec-control-plane", instance="control-2"}
        values: 0+500x30
    promql_expr_test:
      - expr: ALERTS{alertname="MosecApplyLags", alertstate="firing"}
        eval_time: 20m
        exp_samples:
          - labels: 'ALERTS{alertname="MosecApplyLags", alertstate="firing", severity="warning", job="mosec-control-plane", instance="control-2"}'
            value: 1
  - name: a member applies its log entries at once
    interval: 1m
    input_series:
      - series: mosec_control_plane_apply_lag_entries{job="mosec-control-plane", instance="control-2"}
        values: 3x30
    promql_expr_test:
      - expr: ALERTS{alertname="MosecApplyLags", alertstate="firing"}
        eval_time: 20m
        exp_samples: []
  - name: the store grows by one MiB per minute
    interval: 1m
    input_series:
      - series: mosec_control_plane_store_bytes{job="mosec-control-plane", instance="control-2"}
        values: 1e6+1048576x480
    promql_expr_test:
      - expr: ALERTS{alertname="MosecStoreGrows", alertstate="firing"}
        eval_time: 8h
        exp_samples:
          - labels: 'ALERTS{alertname="MosecStoreGrows", alertstate="firing", severity="warning", job="mosec-control-plane", instance="control-2"}'
            value: 1
  - name: a large store of constant size
    interval: 1m
    input_series:
      - series: mosec_control_plane_store_bytes{job="mosec-control-plane", instance="control-2"}
        values: 4e8x480
    promql_expr_test:
      - expr: ALERTS{alertname="MosecStoreGrows", alertstate="firing"}
        eval_time: 8h
        exp_samples: []
  - name: a small store that grows
    interval: 1m
    input_series:
      - series: mosec_control_plane_store_bytes{job="mosec-control-plane", instance="control-2"}
        values: 1e6+100000x480
    promql_expr_test:
      - expr: ALERTS{alertname="MosecStoreGrows", alertstate="firing"}
        eval_time: 8h
        exp_samples: []
  - name: a rollout is reverted
    interval: 1m
    input_series:
      - series: mosec_control_plane_rollouts_finished_total{job="mosec-control-plane", instance="control-1", outcome="reverted"}
        values: 0x10 1x20
      - series: mosec_control_plane_rollouts_finished_total{job="mosec-control-plane", instance="control-1", outcome="promoted"}
        values: 3x30
    promql_expr_test:
      - expr: ALERTS{alertname="MosecRolloutReverted", alertstate="firing"}
        eval_time: 20m
        exp_samples:
          - labels: 'ALERTS{alertname="MosecRolloutReverted", alertstate="firing", severity="warning", job="mosec-control-plane"}'
            value: 1
  - name: a rollout succeeds an hour after a reverted one
    interval: 1m
    input_series:
      - series: mosec_control_plane_rollouts_finished_total{job="mosec-control-plane", instance="control-1", outcome="reverted"}
        values: 0 1x100
      - series: mosec_control_plane_rollouts_finished_total{job="mosec-control-plane", instance="control-1", outcome="promoted"}
        values: 0x10 1x90
    promql_expr_test:
      - expr: ALERTS{alertname="MosecRolloutReverted", alertstate="firing"}
        eval_time: 80m
        exp_samples: []
  - name: a node is down
    interval: 1m
    input_series:
      - series: mosec_control_plane_nodes{job="mosec-control-plane", instance="control-1", state="down"}
        values: 0x10 1x20
      - series: mosec_control_plane_nodes{job="mosec-control-plane", instance="control-1", state="up"}
        values: 2x10 1x20
      - series: mosec_control_plane_nodes{job="mosec-control-plane", instance="control-2", state="down"}
        values: 0x30
    promql_expr_test:
      - expr: ALERTS{alertname="MosecNodeDown", alertstate="firing"}
        eval_time: 20m
        exp_samples:
          - labels: 'ALERTS{alertname="MosecNodeDown", alertstate="firing", severity="warning", job="mosec-control-plane"}'
            value: 1
  - name: a node is suspect for a short time
    interval: 1m
    input_series:
      - series: mosec_control_plane_nodes{job="mosec-control-plane", instance="control-1", state="down"}
        values: 0x30
      - series: mosec_control_plane_nodes{job="mosec-control-plane", instance="control-1", state="suspect"}
        values: 0x10 1x20
    promql_expr_test:
      - expr: ALERTS{alertname="MosecNodeDown", alertstate="firing"}
        eval_time: 20m
        exp_samples: []
  - name: an agent loses its lease
    interval: 1m
    input_series:
      - series: mosec_agent_lease_held{job="mosec-agent", instance="agent-2"}
        values: 1x10 0x20
    promql_expr_test:
      - expr: ALERTS{alertname="MosecLeaseLost", alertstate="firing"}
        eval_time: 20m
        exp_samples:
          - labels: 'ALERTS{alertname="MosecLeaseLost", alertstate="firing", severity="warning", job="mosec-agent", instance="agent-2"}'
            value: 1
  - name: an agent keeps its lease
    interval: 1m
    input_series:
      - series: mosec_agent_lease_held{job="mosec-agent", instance="agent-2"}
        values: 0 1x30
    promql_expr_test:
      - expr: ALERTS{alertname="MosecLeaseLost", alertstate="firing"}
        eval_time: 20m
        exp_samples: []
  - name: a node is unreachable
    interval: 1m
    input_series:
      - series: mosec_dispatch_unreachable_nodes{job="mosec-gateway", instance="gateway-1"}
        values: 0x10 1x20
    promql_expr_test:
      - expr: ALERTS{alertname="MosecLinkDown", alertstate="firing"}
        eval_time: 20m
        exp_samples:
          - labels: 'ALERTS{alertname="MosecLinkDown", alertstate="firing", severity="warning", job="mosec-gateway", instance="gateway-1"}'
            value: 1
  - name: all nodes are reachable
    interval: 1m
    input_series:
      - series: mosec_dispatch_unreachable_nodes{job="mosec-gateway", instance="gateway-1"}
        values: 0x30
    promql_expr_test:
      - expr: ALERTS{alertname="MosecLinkDown", alertstate="firing"}
        eval_time: 20m
        exp_samples: []
  - name: one packet in twenty is lost
    interval: 1m
    input_series:
      - series: mosec_link_sent_packets_total{job="mosec-gateway", instance="gateway-1", node="agent-2"}
        values: 0+6000x40
      - series: mosec_link_lost_packets_total{job="mosec-gateway", instance="gateway-1", node="agent-2"}
        values: 0+300x40
    promql_expr_test:
      - expr: ALERTS{alertname="MosecLinkLosesPackets", alertstate="firing"}
        eval_time: 30m
        exp_samples:
          - labels: 'ALERTS{alertname="MosecLinkLosesPackets", alertstate="firing", severity="warning", job="mosec-gateway", instance="gateway-1", node="agent-2"}'
            value: 1
  - name: one packet in a thousand is lost, and half of the packets of a nearly idle link
    interval: 1m
    input_series:
      - series: mosec_link_sent_packets_total{job="mosec-gateway", instance="gateway-1", node="agent-2"}
        values: 0+6000x40
      - series: mosec_link_lost_packets_total{job="mosec-gateway", instance="gateway-1", node="agent-2"}
        values: 0+6x40
      - series: mosec_link_sent_packets_total{job="mosec-gateway", instance="gateway-1", node="agent-1"}
        values: 0+60x40
      - series: mosec_link_lost_packets_total{job="mosec-gateway", instance="gateway-1", node="agent-1"}
        values: 0+30x40
    promql_expr_test:
      - expr: ALERTS{alertname="MosecLinkLosesPackets", alertstate="firing"}
        eval_time: 30m
        exp_samples: []
  - name: the arena is nearly full
    interval: 1m
    input_series:
      - series: mosec_agent_arena_used_bytes{job="mosec-agent", instance="agent-1"}
        values: 980x30
      - series: mosec_agent_arena_limit_bytes{job="mosec-agent", instance="agent-1"}
        values: 1024x30
    promql_expr_test:
      - expr: ALERTS{alertname="MosecArenaNearlyFull", alertstate="firing"}
        eval_time: 20m
        exp_samples:
          - labels: 'ALERTS{alertname="MosecArenaNearlyFull", alertstate="firing", severity="warning", job="mosec-agent", instance="agent-1"}'
            value: 1
  - name: all allocated memory is in use, but the arena can grow
    interval: 1m
    input_series:
      - series: mosec_agent_arena_used_bytes{job="mosec-agent", instance="agent-1"}
        values: 512x30
      - series: mosec_agent_arena_bytes{job="mosec-agent", instance="agent-1"}
        values: 512x30
      - series: mosec_agent_arena_limit_bytes{job="mosec-agent", instance="agent-1"}
        values: 1024x30
    promql_expr_test:
      - expr: ALERTS{alertname="MosecArenaNearlyFull", alertstate="firing"}
        eval_time: 20m
        exp_samples: []
  - name: one of two GPUs is lost for ten minutes
    interval: 1m
    input_series:
      - series: mosec_agent_gpu_lost{job="mosec-agent", instance="agent-1", gpu="0"}
        values: 0x30
      - series: mosec_agent_gpu_lost{job="mosec-agent", instance="agent-1", gpu="1"}
        values: 0x9 1x9 0x10
    promql_expr_test:
      - expr: ALERTS{alertname="MosecGpuLost", alertstate="firing"}
        eval_time: 15m
        exp_samples:
          - labels: 'ALERTS{alertname="MosecGpuLost", alertstate="firing", severity="warning", job="mosec-agent", instance="agent-1", gpu="1"}'
            value: 1
      - expr: ALERTS{alertname="MosecGpuLost", alertstate="firing"}
        eval_time: 25m
        exp_samples: []
  - name: two replicas cannot be placed
    interval: 1m
    input_series:
      - series: mosec_control_plane_replicas{job="mosec-control-plane", instance="control-1", state="unplaced"}
        values: 2x30
      - series: mosec_control_plane_replicas{job="mosec-control-plane", instance="control-1", state="ready"}
        values: 4x30
    promql_expr_test:
      - expr: ALERTS{alertname="MosecReplicasNotPlaced", alertstate="firing"}
        eval_time: 20m
        exp_samples:
          - labels: 'ALERTS{alertname="MosecReplicasNotPlaced", alertstate="firing", severity="warning", job="mosec-control-plane"}'
            value: 1
  - name: replicas are placed after three minutes
    interval: 1m
    input_series:
      - series: mosec_control_plane_replicas{job="mosec-control-plane", instance="control-1", state="unplaced"}
        values: 0x15 2x2 0x20
      - series: mosec_control_plane_replicas{job="mosec-control-plane", instance="control-1", state="starting"}
        values: 2x30
    promql_expr_test:
      - expr: ALERTS{alertname="MosecReplicasNotPlaced", alertstate="firing"}
        eval_time: 18m
        exp_samples: []
  - name: a worker is restarted every minute
    interval: 1m
    input_series:
      - series: mosec_agent_worker_restarts_total{job="mosec-agent", instance="agent-1", pipeline="ocr", stage="read"}
        values: 0+1x30
    promql_expr_test:
      - expr: ALERTS{alertname="MosecWorkerCrashLoop", alertstate="firing"}
        eval_time: 20m
        exp_samples:
          - labels: 'ALERTS{alertname="MosecWorkerCrashLoop", alertstate="firing", severity="warning", job="mosec-agent", instance="agent-1", pipeline="ocr", stage="read"}'
            value: 1
  - name: one request crashes two workers
    interval: 1m
    input_series:
      - series: mosec_agent_worker_restarts_total{job="mosec-agent", instance="agent-1", pipeline="ocr", stage="read"}
        values: 0x12 2x30
    promql_expr_test:
      - expr: ALERTS{alertname="MosecWorkerCrashLoop", alertstate="firing"}
        eval_time: 20m
        exp_samples: []
  - name: a stage has no ready worker on any node
    interval: 1m
    input_series:
      - series: mosec_agent_ready_workers{job="mosec-agent", instance="agent-1", pipeline="ocr", stage="read"}
        values: 0x30
      - series: mosec_agent_workers{job="mosec-agent", instance="agent-1", pipeline="ocr", stage="read"}
        values: 2x30
      - series: mosec_agent_ready_workers{job="mosec-agent", instance="agent-2", pipeline="ocr", stage="read"}
        values: 0x30
      - series: mosec_agent_workers{job="mosec-agent", instance="agent-2", pipeline="ocr", stage="read"}
        values: 1x30
      - series: mosec_gateway_requests_total{job="mosec-gateway", instance="gateway-1", pipeline="ocr", revision="1", route="/inference", code="503"}
        values: 0+60x30
    promql_expr_test:
      - expr: ALERTS{alertname="MosecStageWithoutWorkers", alertstate="firing"}
        eval_time: 20m
        exp_samples:
          - labels: 'ALERTS{alertname="MosecStageWithoutWorkers", alertstate="firing", severity="critical", pipeline="ocr", stage="read"}'
            value: 1
  - name: another node has a ready worker, and a deleted stage has none
    interval: 1m
    input_series:
      - series: mosec_agent_ready_workers{job="mosec-agent", instance="agent-1", pipeline="ocr", stage="read"}
        values: 0x30
      - series: mosec_agent_workers{job="mosec-agent", instance="agent-1", pipeline="ocr", stage="read"}
        values: 2x30
      - series: mosec_agent_ready_workers{job="mosec-agent", instance="agent-2", pipeline="ocr", stage="read"}
        values: 1x30
      - series: mosec_agent_workers{job="mosec-agent", instance="agent-2", pipeline="ocr", stage="read"}
        values: 1x30
      - series: mosec_agent_ready_workers{job="mosec-agent", instance="agent-1", pipeline="ocr", stage="old"}
        values: 0x30
      - series: mosec_agent_workers{job="mosec-agent", instance="agent-1", pipeline="ocr", stage="old"}
        values: 0x30
      - series: mosec_gateway_requests_total{job="mosec-gateway", instance="gateway-1", pipeline="ocr", revision="1", route="/inference", code="500"}
        values: 0+60x30
    promql_expr_test:
      - expr: ALERTS{alertname="MosecStageWithoutWorkers", alertstate="firing"}
        eval_time: 20m
        exp_samples: []
  - name: the first start takes ten minutes, without requests
    interval: 1m
    input_series:
      - series: mosec_agent_ready_workers{job="mosec-agent", instance="agent-1", pipeline="ocr", stage="read"}
        values: 0x10 2x20
      - series: mosec_agent_workers{job="mosec-agent", instance="agent-1", pipeline="ocr", stage="read"}
        values: 2x30
      - series: mosec_gateway_requests_total{job="mosec-gateway", instance="gateway-1", pipeline="another", revision="1", route="/inference", code="200"}
        values: 0+60x30
      - series: mosec_gateway_requests_total{job="mosec-gateway", instance="gateway-1", pipeline="ocr", revision="1", route="/inference", code="200"}
        values: _x10 0+60x20
    promql_expr_test:
      - expr: ALERTS{alertname="MosecStageWithoutWorkers"}
        eval_time: 9m
        exp_samples: []
      - expr: ALERTS{alertname="MosecStageWithoutWorkers"}
        eval_time: 20m
        exp_samples: []
  - name: the workers of a deleted pipeline drain for ten minutes, without failed requests
    interval: 1m
    input_series:
      - series: mosec_agent_ready_workers{job="mosec-agent", instance="agent-1", pipeline="ocr", stage="read"}
        values: 2x10 0x20
      - series: mosec_agent_workers{job="mosec-agent", instance="agent-1", pipeline="ocr", stage="read"}
        values: 2x20 stale
      - series: mosec_gateway_requests_total{job="mosec-gateway", instance="gateway-1", pipeline="ocr", revision="1", route="/inference", code="200"}
        values: 0+60x10 600x20
    promql_expr_test:
      - expr: ALERTS{alertname="MosecStageWithoutWorkers", alertstate="firing"}
        eval_time: 13m
        exp_samples: []
  - name: a queue is nearly full
    interval: 1m
    input_series:
      - series: mosec_dispatch_queue_used_requests{job="mosec-gateway", instance="gateway-1", pipeline="ocr", stage="read"}
        values: 900x30
      - series: mosec_dispatch_queue_limit_requests{job="mosec-gateway", instance="gateway-1", pipeline="ocr", stage="read"}
        values: 1024x30
    promql_expr_test:
      - expr: ALERTS{alertname="MosecQueueNearLimit", alertstate="firing"}
        eval_time: 20m
        exp_samples:
          - labels: 'ALERTS{alertname="MosecQueueNearLimit", alertstate="firing", severity="critical", job="mosec-gateway", instance="gateway-1", pipeline="ocr", stage="read"}'
            value: 1
  - name: a queue is half full
    interval: 1m
    input_series:
      - series: mosec_dispatch_queue_used_requests{job="mosec-gateway", instance="gateway-1", pipeline="ocr", stage="read"}
        values: 512x30
      - series: mosec_dispatch_queue_limit_requests{job="mosec-gateway", instance="gateway-1", pipeline="ocr", stage="read"}
        values: 1024x30
    promql_expr_test:
      - expr: ALERTS{alertname="MosecQueueNearLimit", alertstate="firing"}
        eval_time: 20m
        exp_samples: []
  - name: the queue of a later stage is nearly full
    interval: 1m
    input_series:
      - series: mosec_dispatch_queue_used_requests{job="mosec-agent", instance="agent-1", pipeline="ocr", stage="read"}
        values: 900x30
      - series: mosec_dispatch_queue_limit_requests{job="mosec-agent", instance="agent-1", pipeline="ocr", stage="read"}
        values: 1024x30
    promql_expr_test:
      - expr: ALERTS{alertname="MosecQueueNearLimit"}
        eval_time: 20m
        exp_samples: []
      - expr: ALERTS{alertname="MosecQueueSlowsEarlierStages", alertstate="firing"}
        eval_time: 20m
        exp_samples:
          - labels: 'ALERTS{alertname="MosecQueueSlowsEarlierStages", alertstate="firing", severity="warning", job="mosec-agent", instance="agent-1", pipeline="ocr", stage="read"}'
            value: 1
  - name: the queue of the first stage is nearly full, and that of a later stage only briefly
    interval: 1m
    input_series:
      - series: mosec_dispatch_queue_used_requests{job="mosec-gateway", instance="gateway-1", pipeline="ocr", stage="find"}
        values: 900x30
      - series: mosec_dispatch_queue_limit_requests{job="mosec-gateway", instance="gateway-1", pipeline="ocr", stage="find"}
        values: 1024x30
      - series: mosec_dispatch_queue_used_requests{job="mosec-agent", instance="agent-1", pipeline="ocr", stage="read"}
        values: 0x16 900x3 0x10
      - series: mosec_dispatch_queue_limit_requests{job="mosec-agent", instance="agent-1", pipeline="ocr", stage="read"}
        values: 1024x30
    promql_expr_test:
      - expr: ALERTS{alertname="MosecQueueSlowsEarlierStages", alertstate="firing"}
        eval_time: 19m
        exp_samples: []
  - name: a queue grows by thirty requests per minute
    interval: 1m
    input_series:
      - series: mosec_dispatch_queue_used_requests{job="mosec-gateway", instance="gateway-1", pipeline="ocr", stage="read"}
        values: 0+30x30
      - series: mosec_dispatch_queue_limit_requests{job="mosec-gateway", instance="gateway-1", pipeline="ocr", stage="read"}
        values: 1024x30
    promql_expr_test:
      - expr: ALERTS{alertname="MosecQueueGrows", alertstate="firing"}
        eval_time: 28m
        exp_samples:
          - labels: 'ALERTS{alertname="MosecQueueGrows", alertstate="firing", severity="warning", job="mosec-gateway", instance="gateway-1", pipeline="ocr", stage="read"}'
            value: 1
  - name: a long queue is constant, a growing queue is short, and the queue of a replaced stage has limit 0
    interval: 1m
    input_series:
      - series: mosec_dispatch_queue_used_requests{job="mosec-gateway", instance="gateway-1", pipeline="ocr", stage="read"}
        values: 500x30
      - series: mosec_dispatch_queue_limit_requests{job="mosec-gateway", instance="gateway-1", pipeline="ocr", stage="read"}
        values: 1024x30
      - series: mosec_dispatch_queue_used_requests{job="mosec-gateway", instance="gateway-1", pipeline="ocr", stage="find"}
        values: 0+5x30
      - series: mosec_dispatch_queue_limit_requests{job="mosec-gateway", instance="gateway-1", pipeline="ocr", stage="find"}
        values: 200000x30
      - series: mosec_dispatch_queue_used_requests{job="mosec-gateway", instance="gateway-1", pipeline="ocr", stage="replaced"}
        values: 0+5x30
      - series: mosec_dispatch_queue_limit_requests{job="mosec-gateway", instance="gateway-1", pipeline="ocr", stage="replaced"}
        values: 0x30
    promql_expr_test:
      - expr: ALERTS{alertname="MosecQueueGrows", alertstate="firing"}
        eval_time: 20m
        exp_samples: []
  - name: one request in ten is rejected
    interval: 1m
    input_series:
      - series: mosec_gateway_rejected_total{job="mosec-gateway", instance="gateway-1", pipeline="ocr", reason="queue_full"}
        values: 0+60x30
      - series: mosec_gateway_requests_total{job="mosec-gateway", instance="gateway-1", pipeline="ocr", revision="1", route="/inference", code="200"}
        values: 0+600x30
    promql_expr_test:
      - expr: ALERTS{alertname="MosecRequestsRejected", alertstate="firing"}
        eval_time: 20m
        exp_samples:
          - labels: 'ALERTS{alertname="MosecRequestsRejected", alertstate="firing", severity="warning", pipeline="ocr", reason="queue_full"}'
            value: 1
  - name: one request in a thousand is rejected, and others are too large
    interval: 1m
    input_series:
      - series: mosec_gateway_rejected_total{job="mosec-gateway", instance="gateway-1", pipeline="ocr", reason="queue_full"}
        values: 0+6x30
      - series: mosec_gateway_rejected_total{job="mosec-gateway", instance="gateway-1", pipeline="ocr", reason="body_too_large"}
        values: 0+600x30
      - series: mosec_gateway_requests_total{job="mosec-gateway", instance="gateway-1", pipeline="ocr", revision="1", route="/inference", code="200"}
        values: 0+6000x30
    promql_expr_test:
      - expr: ALERTS{alertname="MosecRequestsRejected", alertstate="firing"}
        eval_time: 20m
        exp_samples: []
  - name: most requests of one pipeline expire in its queues, and one in a hundred of another
    interval: 1m
    input_series:
      - series: mosec_dispatch_expired_total{job="mosec-gateway", instance="gateway-1", pipeline="ocr", stage="detect"}
        values: 0+15x30
      - series: mosec_agent_requests_total{job="mosec-agent", instance="agent-1", pipeline="ocr", stage="detect", result="expired"}
        values: 0+15x30
      - series: mosec_gateway_requests_total{job="mosec-gateway", instance="gateway-1", pipeline="ocr", revision="1", route="/inference", code="408"}
        values: 0+40x30
      - series: mosec_dispatch_expired_total{job="mosec-gateway", instance="gateway-1", pipeline="chat", stage="model"}
        values: 0+6x30
      - series: mosec_gateway_requests_total{job="mosec-gateway", instance="gateway-1", pipeline="chat", revision="2", route="/chat", code="200"}
        values: 0+600x30
    promql_expr_test:
      - expr: ALERTS{alertname="MosecRequestsExpire", alertstate="firing"}
        eval_time: 40m
        exp_samples: []
      - expr: ALERTS{alertname="MosecRequestsExpire", alertstate="firing"}
        eval_time: 20m
        exp_samples:
          - labels: 'ALERTS{alertname="MosecRequestsExpire", alertstate="firing", severity="warning", pipeline="ocr", stage="detect"}'
            value: 1
  - name: an engine has 62 of 64 requests
    interval: 1m
    input_series:
      - series: mosec_agent_in_flight_batches{job="mosec-agent", instance="agent-1", pipeline="chat", stage="model"}
        values: 62x30
      - series: mosec_agent_credits{job="mosec-agent", instance="agent-1", pipeline="chat", stage="model"}
        values: 64x30
    promql_expr_test:
      - expr: ALERTS{alertname="MosecConcurrencyNearLimit", alertstate="firing"}
        eval_time: 20m
        exp_samples:
          - labels: 'ALERTS{alertname="MosecConcurrencyNearLimit", alertstate="firing", severity="warning", pipeline="chat", stage="model"}'
            value: 1
  - name: an engine is half full, another one drains, and a stage with batches uses all credits
    interval: 1m
    input_series:
      - series: mosec_agent_in_flight_batches{job="mosec-agent", instance="agent-1", pipeline="chat", stage="model"}
        values: 32x30
      - series: mosec_agent_credits{job="mosec-agent", instance="agent-1", pipeline="chat", stage="model"}
        values: 64x30
      - series: mosec_agent_in_flight_batches{job="mosec-agent", instance="agent-1", pipeline="chat", stage="old"}
        values: 3x30
      - series: mosec_agent_credits{job="mosec-agent", instance="agent-1", pipeline="chat", stage="old"}
        values: 0x30
      - series: mosec_agent_in_flight_batches{job="mosec-agent", instance="agent-1", pipeline="chat", stage="encode"}
        values: 2x30
      - series: mosec_agent_credits{job="mosec-agent", instance="agent-1", pipeline="chat", stage="encode"}
        values: 2x30
      - series: mosec_agent_worker_seconds_count{job="mosec-agent", instance="agent-1", pipeline="chat", stage="encode"}
        values: 0+60x30
    promql_expr_test:
      - expr: ALERTS{alertname="MosecConcurrencyNearLimit", alertstate="firing"}
        eval_time: 20m
        exp_samples: []
  - name: one stream in five starts slowly
    interval: 1m
    input_series:
      - series: mosec_gateway_stream_first_part_seconds_bucket{job="mosec-gateway", instance="gateway-1", pipeline="chat", revision="1", route="/v1", le="1.024"}
        values: 0+80x30
      - series: mosec_gateway_stream_first_part_seconds_bucket{job="mosec-gateway", instance="gateway-1", pipeline="chat", revision="1", route="/v1", le="32.768"}
        values: 0+80x30
      - series: mosec_gateway_stream_first_part_seconds_bucket{job="mosec-gateway", instance="gateway-1", pipeline="chat", revision="1", route="/v1", le="65.536"}
        values: 0+100x30
      - series: mosec_gateway_stream_first_part_seconds_bucket{job="mosec-gateway", instance="gateway-1", pipeline="chat", revision="1", route="/v1", le="+Inf"}
        values: 0+100x30
    promql_expr_test:
      - expr: ALERTS{alertname="MosecFirstPartSlow", alertstate="firing"}
        eval_time: 20m
        exp_samples:
          - labels: 'ALERTS{alertname="MosecFirstPartSlow", alertstate="firing", severity="warning", pipeline="chat", route="/v1"}'
            value: 1
  - name: one stream in twenty starts slowly
    interval: 1m
    input_series:
      - series: mosec_gateway_stream_first_part_seconds_bucket{job="mosec-gateway", instance="gateway-1", pipeline="chat", revision="1", route="/v1", le="1.024"}
        values: 0+95x30
      - series: mosec_gateway_stream_first_part_seconds_bucket{job="mosec-gateway", instance="gateway-1", pipeline="chat", revision="1", route="/v1", le="32.768"}
        values: 0+95x30
      - series: mosec_gateway_stream_first_part_seconds_bucket{job="mosec-gateway", instance="gateway-1", pipeline="chat", revision="1", route="/v1", le="65.536"}
        values: 0+100x30
      - series: mosec_gateway_stream_first_part_seconds_bucket{job="mosec-gateway", instance="gateway-1", pipeline="chat", revision="1", route="/v1", le="+Inf"}
        values: 0+100x30
    promql_expr_test:
      - expr: ALERTS{alertname="MosecFirstPartSlow", alertstate="firing"}
        eval_time: 20m
        exp_samples: []
  - name: a pipeline restarts its worker, and later loses its GPU for good
    interval: 1m
    input_series:
      - series: mosec_control_plane_pipeline_available{job="mosec-control-plane", instance="control-1", pipeline="ocr"}
        values: 1 0 0 1 0x5
    promql_expr_test:
      - expr: ALERTS{alertname="MosecPipelineUnavailable", alertstate="firing"}
        eval_time: 2m
        exp_samples: []
      - expr: ALERTS{alertname="MosecPipelineUnavailable", alertstate="firing"}
        eval_time: 8m
        exp_samples:
          - labels: 'ALERTS{alertname="MosecPipelineUnavailable", alertstate="firing", severity="warning", pipeline="ocr"}'
            value: 1
  - name: a client leaves during the slow start of a stopped pipeline, which fails and later works
    interval: 1m
    input_series:
      - series: mosec_control_plane_pipeline_activity{job="mosec-control-plane", instance="control-1", pipeline="ocr", state="starting"}
        values: 1x9 stale
      - series: mosec_control_plane_pipeline_activity{job="mosec-control-plane", instance="control-1", pipeline="ocr", state="failed"}
        values: _x10 1 stale
      - series: mosec_control_plane_pipeline_activity{job="mosec-control-plane", instance="control-1", pipeline="ocr", state="stopped"}
        values: _x11 1x3 stale _x2 1x2
      - series: mosec_control_plane_pipeline_activity{job="mosec-control-plane", instance="control-1", pipeline="ocr", state="active"}
        values: _x15 1x2 stale
      - series: mosec_agent_ready_workers{job="mosec-agent", instance="agent-1", pipeline="ocr", stage="find"}
        values: 0x9
      - series: mosec_agent_workers{job="mosec-agent", instance="agent-1", pipeline="ocr", stage="find", state="starting"}
        values: 1x9
      - series: mosec_gateway_requests_total{job="mosec-gateway", instance="gateway-1", pipeline="ocr", code="499"}
        values: 0+1x9
    promql_expr_test:
      - expr: ALERTS{alertname="MosecStageWithoutWorkers", alertstate="firing"}
        eval_time: 8m
        exp_samples: []
      - expr: ALERTS{alertname="MosecPipelineCannotStart", alertstate="firing"}
        eval_time: 13m
        exp_samples:
          - labels: 'ALERTS{alertname="MosecPipelineCannotStart", alertstate="firing", severity="critical", pipeline="ocr"}'
            value: 1
      - expr: ALERTS{alertname="MosecPipelineCannotStart", alertstate="firing"}
        eval_time: 17m
        exp_samples: []
      # It has stopped again, for lack of requests.
      - expr: ALERTS{alertname="MosecPipelineCannotStart", alertstate="firing"}
        eval_time: 19m
        exp_samples: []

  - name: jobs
    interval: 1m
    input_series:
      - series: mosec_control_plane_pipeline_jobs_available{job="mosec-control-plane", instance="control-1", pipeline="ocr"}
        values: 1x9 0x9
      - series: mosec_gateway_job_store_bytes{job="mosec-gateway", instance="gateway-1"}
        values: 60x9 90x9
      - series: mosec_gateway_job_store_limit_bytes{job="mosec-gateway", instance="gateway-1"}
        values: 100x19
      - series: mosec_gateway_oldest_job_seconds{job="mosec-gateway", instance="gateway-1", pipeline="ocr", route="/ocr"}
        values: 30000x9 50000x9
      - series: mosec_gateway_job_store_bytes{job="mosec-gateway", instance="gateway-2"}
        values: 60x9 90x9
      - series: mosec_gateway_job_store_limit_bytes{job="mosec-gateway", instance="gateway-2"}
        values: 100x19
      - series: mosec_gateway_oldest_job_seconds{job="mosec-gateway", instance="gateway-2", pipeline="ocr", route="/ocr"}
        values: 30000x9 50000x9
    promql_expr_test:
      - expr: ALERTS{alertname="MosecJobsUnavailable", alertstate="firing"}
        eval_time: 11m
        exp_samples: []
      - expr: ALERTS{alertname="MosecJobsUnavailable", alertstate="firing"}
        eval_time: 17m
        exp_samples:
          - labels: 'ALERTS{alertname="MosecJobsUnavailable", alertstate="firing", severity="critical", pipeline="ocr"}'
            value: 1
      - expr: ALERTS{alertname="MosecJobStoreNearlyFull", alertstate="firing"}
        eval_time: 11m
        exp_samples: []
      - expr: ALERTS{alertname="MosecJobStoreNearlyFull", alertstate="firing"}
        eval_time: 17m
        exp_samples:
          - labels: 'ALERTS{alertname="MosecJobStoreNearlyFull", alertstate="firing", severity="warning"}'
            value: 1
      - expr: ALERTS{alertname="MosecJobsWaitLong", alertstate="firing"}
        eval_time: 11m
        exp_samples: []
      - expr: ALERTS{alertname="MosecJobsWaitLong", alertstate="firing"}
        eval_time: 17m
        exp_samples:
          - labels: 'ALERTS{alertname="MosecJobsWaitLong", alertstate="firing", severity="warning", pipeline="ocr"}'
            value: 1
