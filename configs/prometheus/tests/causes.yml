# Alerts that name the pipeline, host or identity that has the problem.
rule_files: [../rules/mosec.yml]
evaluation_interval: 15s

tests:
  - name: a clock is wrong, and is corrected
    interval: 1m
    input_series:
      - series: mosec_control_plane_warning{job="mosec-control-plane", instance="control-1", kind="clock", role="agent", name="agent-2"}
        values: 1x15 stale
    promql_expr_test:
      - expr: ALERTS{alertname="MosecClockWrong", alertstate="firing"}
        eval_time: 30s
        exp_samples: []
      - expr: ALERTS{alertname="MosecClockWrong", alertstate="firing"}
        eval_time: 14m
        exp_samples:
          - labels: 'ALERTS{alertname="MosecClockWrong", alertstate="firing", severity="warning", role="agent", name="agent-2"}'
            value: 1
      - expr: ALERTS{alertname="MosecClockWrong", alertstate="firing"}
        eval_time: 17m
        exp_samples: []
  - name: an agent is copied
    interval: 1m
    input_series:
      - series: mosec_control_plane_warning{job="mosec-control-plane", instance="control-1", kind="copy", role="agent", name="agent-2"}
        values: 1x10 stale
    promql_expr_test:
      - expr: ALERTS{alertname="MosecProcessCopied", alertstate="firing"}
        eval_time: 5m
        exp_samples:
          - labels: 'ALERTS{alertname="MosecProcessCopied", alertstate="firing", severity="warning", role="agent", name="agent-2"}'
            value: 1
      - expr: ALERTS{alertname="MosecProcessCopied", alertstate="firing"}
        eval_time: 12m
        exp_samples: []
  - name: a disk fills, and is cleaned
    interval: 1m
    input_series:
      - series: mosec_control_plane_warning{job="mosec-control-plane", instance="control-1", kind="disk_filling", role="gateway", name="gateway-1"}
        values: 1x15 stale
    promql_expr_test:
      - expr: ALERTS{alertname="MosecDiskFilling", alertstate="firing"}
        eval_time: 30s
        exp_samples: []
      - expr: ALERTS{alertname="MosecDiskFilling", alertstate="firing"}
        eval_time: 14m
        exp_samples:
          - labels: 'ALERTS{alertname="MosecDiskFilling", alertstate="firing", severity="warning", role="gateway", name="gateway-1"}'
            value: 1
      - expr: ALERTS{alertname="MosecDiskFilling", alertstate="firing"}
        eval_time: 17m
        exp_samples: []
  - name: a disk is full, and is cleaned
    interval: 1m
    input_series:
      - series: mosec_control_plane_warning{job="mosec-control-plane", instance="control-1", kind="disk_full", role="control-plane", name="control-2"}
        values: 1x15 stale
    promql_expr_test:
      - expr: ALERTS{alertname="MosecDiskFull", alertstate="firing"}
        eval_time: 30s
        exp_samples: []
      - expr: ALERTS{alertname="MosecDiskFull", alertstate="firing"}
        eval_time: 14m
        exp_samples:
          - labels: 'ALERTS{alertname="MosecDiskFull", alertstate="firing", severity="critical", role="control-plane", name="control-2"}'
            value: 1
      - expr: ALERTS{alertname="MosecDiskFull", alertstate="firing"}
        eval_time: 17m
        exp_samples: []
  - name: the certificate of a user is renewed late
    interval: 1m
    input_series:
      - series: mosec_control_plane_warning{job="mosec-control-plane", instance="control-1", kind="expiring", role="user", name="alice"}
        values: 1x15 stale
    promql_expr_test:
      - expr: ALERTS{alertname="MosecIdentityExpiresSoon", alertstate="firing"}
        eval_time: 30s
        exp_samples: []
      - expr: ALERTS{alertname="MosecIdentityExpiresSoon", alertstate="firing"}
        eval_time: 14m
        exp_samples:
          - labels: 'ALERTS{alertname="MosecIdentityExpiresSoon", alertstate="firing", severity="warning", role="user", name="alice"}'
            value: 1
      - expr: ALERTS{alertname="MosecIdentityExpiresSoon", alertstate="firing"}
        eval_time: 17m
        exp_samples: []
  - name: an API key expires, and is revoked
    interval: 1m
    input_series:
      - series: mosec_control_plane_warning{job="mosec-control-plane", instance="control-1", kind="expired", role="key", name="shop"}
        values: 1x15 stale
    promql_expr_test:
      - expr: ALERTS{alertname="MosecIdentityExpired", alertstate="firing"}
        eval_time: 30s
        exp_samples: []
      - expr: ALERTS{alertname="MosecIdentityExpired", alertstate="firing"}
        eval_time: 14m
        exp_samples:
          - labels: 'ALERTS{alertname="MosecIdentityExpired", alertstate="firing", severity="warning", role="key", name="shop"}'
            value: 1
      - expr: ALERTS{alertname="MosecIdentityExpired", alertstate="firing"}
        eval_time: 17m
        exp_samples: []
  - name: of three pipelines, one was reverted long ago and is repaired, and one is reverted now
    interval: 1m
    input_series:
      - series: mosec_control_plane_rollouts_finished_total{job="mosec-control-plane", instance="control-1", outcome="reverted"}
        values: 1x20 2x30
      - series: mosec_control_plane_pipeline_reverted{job="mosec-control-plane", instance="control-1", pipeline="old"}
        values: 1x22 0x28
      - series: mosec_control_plane_pipeline_reverted{job="mosec-control-plane", instance="control-1", pipeline="ocr"}
        values: 0x20 1x30
      - series: mosec_control_plane_pipeline_reverted{job="mosec-control-plane", instance="control-1", pipeline="fine"}
        values: 0x51
    promql_expr_test:
      - expr: ALERTS{alertname="MosecRolloutReverted", alertstate="firing"}
        eval_time: 18m
        exp_samples: []
      - expr: ALERTS{alertname="MosecRolloutReverted", alertstate="firing"}
        eval_time: 22m
        exp_samples:
          - labels: 'ALERTS{alertname="MosecRolloutReverted", alertstate="firing", severity="warning", job="mosec-control-plane", pipeline="ocr"}'
            value: 1
      - expr: ALERTS{alertname="MosecRolloutReverted", alertstate="firing"}
        eval_time: 25m
        exp_samples:
          - labels: 'ALERTS{alertname="MosecRolloutReverted", alertstate="firing", severity="warning", job="mosec-control-plane", pipeline="ocr"}'
            value: 1
      - expr: ALERTS{alertname="MosecRolloutReverted", alertstate="firing"}
        eval_time: 40m
        exp_samples: []
  - name: the first rollout of a pipeline fails between two scrapes
    interval: 1m
    input_series:
      - series: mosec_control_plane_rollouts_finished_total{job="mosec-control-plane", instance="control-1", outcome="reverted"}
        values: 0x20 1x30
      - series: mosec_control_plane_pipeline_reverted{job="mosec-control-plane", instance="control-1", pipeline="ocr"}
        values: _x21 1x30
    promql_expr_test:
      - expr: ALERTS{alertname="MosecRolloutReverted", alertstate="firing"}
        eval_time: 25m
        exp_samples:
          - labels: 'ALERTS{alertname="MosecRolloutReverted", alertstate="firing", severity="warning", job="mosec-control-plane", pipeline="ocr"}'
            value: 1
  - name: a node is suspect, and then down
    interval: 1m
    input_series:
      - series: mosec_control_plane_nodes{job="mosec-control-plane", instance="control-1", state="down"}
        values: 0x5 1x5
      - series: mosec_control_plane_node_up{job="mosec-control-plane", instance="control-1", node="agent-1"}
        values: 1x11
      - series: mosec_control_plane_node_up{job="mosec-control-plane", instance="control-1", node="agent-2"}
        values: 1x4 0x6
    promql_expr_test:
      - expr: ALERTS{alertname="MosecNodeDown", alertstate="firing"}
        eval_time: 5m
        exp_samples: []
      - expr: ALERTS{alertname="MosecNodeDown", alertstate="firing"}
        eval_time: 8m
        exp_samples:
          - labels: 'ALERTS{alertname="MosecNodeDown", alertstate="firing", severity="warning", job="mosec-control-plane", node="agent-2"}'
            value: 1
  - name: the replicas of one stage have no node
    interval: 1m
    input_series:
      - series: mosec_control_plane_replicas{job="mosec-control-plane", instance="control-1", state="unplaced"}
        values: 2x10
      - series: mosec_control_plane_stage_replicas{job="mosec-control-plane", instance="control-1", pipeline="ocr", stage="read", state="unplaced"}
        values: 2x10
      - series: mosec_control_plane_stage_replicas{job="mosec-control-plane", instance="control-1", pipeline="ocr", stage="find", state="ready"}
        values: 1x10
    promql_expr_test:
      - expr: ALERTS{alertname="MosecReplicasNotPlaced", alertstate="firing"}
        eval_time: 8m
        exp_samples:
          - labels: 'ALERTS{alertname="MosecReplicasNotPlaced", alertstate="firing", severity="warning", job="mosec-control-plane", pipeline="ocr", stage="read"}'
            value: 1
  - name: a replica steps aside for a moment, and later for long
    interval: 1m
    input_series:
      - series: mosec_agent_failing_workers{job="mosec-agent", instance="agent-1", pipeline="ocr", stage="read"}
        values: 0 1 0x4 1x5 0x5
    promql_expr_test:
      - expr: ALERTS{alertname="MosecReplicaFailing", alertstate="firing"}
        eval_time: 2m30s
        exp_samples: []
      - expr: ALERTS{alertname="MosecReplicaFailing", alertstate="firing"}
        eval_time: 10m
        exp_samples:
          - labels: 'ALERTS{alertname="MosecReplicaFailing", alertstate="firing", severity="warning", job="mosec-agent", instance="agent-1", pipeline="ocr", stage="read"}'
            value: 1
      - expr: ALERTS{alertname="MosecReplicaFailing", alertstate="firing"}
        eval_time: 16m
        exp_samples: []
  - name: a replica fails a part of its requests
    interval: 1m
    input_series:
      - series: mosec_agent_failing_workers{job="mosec-agent", instance="agent-1", pipeline="ocr", stage="read"}
        values: 0x10
      - series: mosec_agent_flaky_workers{job="mosec-agent", instance="agent-1", pipeline="ocr", stage="read"}
        values: 1x10
    promql_expr_test:
      - expr: ALERTS{alertname="MosecReplicaFailing", alertstate="firing"}
        eval_time: 5m
        exp_samples:
          - labels: 'ALERTS{alertname="MosecReplicaFailing", alertstate="firing", severity="warning", job="mosec-agent", instance="agent-1", pipeline="ocr", stage="read"}'
            value: 1
  - name: a replica hangs once
    interval: 1m
    input_series:
      - series: mosec_agent_hung_workers_total{job="mosec-agent", instance="agent-1", pipeline="ocr", stage="read"}
        values: 0x3 1x20
    promql_expr_test:
      - expr: ALERTS{alertname="MosecReplicaHung", alertstate="firing"}
        eval_time: 5m
        exp_samples:
          - labels: 'ALERTS{alertname="MosecReplicaHung", alertstate="firing", severity="warning", job="mosec-agent", instance="agent-1", pipeline="ocr", stage="read"}'
            value: 1
      - expr: ALERTS{alertname="MosecReplicaHung", alertstate="firing"}
        eval_time: 20m
        exp_samples: []
  - name: all jobs of one pipeline fail until it is repaired, and some jobs of another
    interval: 1m
    input_series:
      - series: mosec_gateway_job_attempts_total{job="mosec-gateway", instance="gateway-1", pipeline="ocr", route="/a", result="retried"}
        values: 0+2x20
      - series: mosec_gateway_job_attempts_total{job="mosec-gateway", instance="gateway-1", pipeline="ocr", route="/a", result="succeeded"}
        values: 0x12 1+1x7
      - series: mosec_gateway_job_attempts_total{job="mosec-gateway", instance="gateway-1", pipeline="speech", route="/a", result="retried"}
        values: 0+2x20
      - series: mosec_gateway_job_attempts_total{job="mosec-gateway", instance="gateway-1", pipeline="speech", route="/a", result="succeeded"}
        values: 0+1x20
    promql_expr_test:
      - expr: ALERTS{alertname="MosecJobAttemptsFail", alertstate="firing"}
        eval_time: 10m
        exp_samples:
          - labels: 'ALERTS{alertname="MosecJobAttemptsFail", alertstate="firing", severity="critical", pipeline="ocr"}'
            value: 1
      - expr: ALERTS{alertname="MosecJobAttemptsFail", alertstate="firing"}
        eval_time: 15m
        exp_samples: []
