# Alerts about the components of a cluster. Alerts about failed requests are in slo.yml.
#
# Severity critical: act now, because requests fail or the cluster has no redundancy left. Severity warning: investigate
# within hours. The annotation `action` contains the first steps.
groups:
  # The other alerts are silent about processes that Prometheus does not know.
  - name: mosec-discovery
    rules:
      - alert: MosecNoTargets
        expr: absent(up{job=~"mosec-.+"})
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Prometheus knows no process of the cluster
          description: Prometheus has no target with a job of the cluster, so the other alerts cannot fire.
          action: >-
            Request the URL of `http_sd_configs` from the host of Prometheus. If the status is 503, run `mosectl cluster status`. If you list the
            targets yourself, check the job names (docs/guides/monitor.md).
      # Older versions of Prometheus count the failures of all jobs together, without the label `config`. The second
      # condition excludes servers that use HTTP discovery only for other jobs.
      - alert: MosecDiscoveryFails
        expr: |
          sum by (job, instance) (increase(prometheus_sd_refresh_failures_total{mechanism="http", config=~"mosec|"}[2m])) > 0
            and on (job, instance) prometheus_sd_discovered_targets{config="mosec"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Prometheus cannot update its list of processes
          description: >-
            The service discovery of Prometheus on {{ $labels.instance }} fails. It misses new processes, and reports removed ones as down.
          action: >-
            Read the error in the log of Prometheus. If a member was replaced, update the addresses of the host name in the URL of
            `http_sd_configs`.
      - alert: MosecProcessesNotScraped
        expr: |
          max by (job) (mosec_control_plane_members) - count by (job) (up{job="mosec-control-plane"}) > 0
            or label_replace(
              max(mosec_control_plane_nodes{state="up"}) - (count(up{job="mosec-agent"}) or vector(0)) > 0,
              "job", "mosec-agent", "", ""
            )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Prometheus does not know all {{ $labels.job }} processes
          description: 'Processes of {{ $labels.job }} that belong to the cluster, but are not targets of Prometheus: {{ $value }}.'
          action: >-
            Compare the targets of Prometheus with `mosectl status`. Start the missing processes with `--admin`. If you list the targets yourself,
            add them.

  - name: mosec-processes
    rules:
      # Wait for a minute, because Prometheus starts before the other processes of a new cluster.
      - alert: MosecProcessDown
        expr: up{job=~"mosec-.+"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.job }} on {{ $labels.instance }} is down'
          description: Prometheus has not been able to scrape {{ $labels.job }} on {{ $labels.instance }} for a minute.
          action: >-
            Run `mosectl status` to see the state of the cluster. Check on {{ $labels.instance }} whether the process is running, and read its log.
      # Gateways and agents that have left are no longer targets. Their absence matters only if pipelines need them.
      - alert: MosecAllProcessesDown
        expr: |
          sum by (job) (up{job=~"mosec-.+"}) == 0
            or (absent(up{job="mosec-gateway"}) and on () mosec_control_plane_pipelines > 0)
            or (absent(up{job="mosec-agent"}) and on () mosec_control_plane_replicas{state="unplaced"} > 0)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: All {{ $labels.job }} processes are down
          description: Prometheus cannot scrape any {{ $labels.job }} process.
          action: Check the hosts of these processes and the network. Then start one of the processes and read its log.
      - alert: MosecOpenFilesNearLimit
        expr: process_open_fds{job=~"mosec-.+"} / process_max_fds > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.job }} on {{ $labels.instance }} is running out of file descriptors'
          description: >-
            {{ $labels.job }} on {{ $labels.instance }} uses {{ $value | humanizePercentage }} of its limit of open files and sockets. At the
            limit it rejects connections and cannot start workers.
          action: >-
            Raise the limit (`ulimit -n`, `LimitNOFILE=`) and restart the process. If connections grow without requests, find the client that
            opens them.
      # Certificates are renewed when a third of their lifetime is left: 30 days of the default 90. If you use a shorter
      # --cert-ttl, set this threshold to a quarter of it.
      - alert: MosecCertificateNotRenewed
        expr: mosec_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: The certificate of {{ $labels.instance }} has not been renewed
          description: >-
            The certificate of {{ $labels.job }} on {{ $labels.instance }} expires in {{ $value | humanizeDuration }}. It should have been
            renewed already.
          action: >-
            Run `mosectl cluster status`: the column CA KEY shows which members can renew certificates. The log of the process contains the
            reason for the failure. After the certificate has expired, the process must join again with a new token.
      - alert: MosecCertificateExpiresSoon
        expr: mosec_certificate_expiry_timestamp_seconds - time() < 2 * 86400
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The certificate of {{ $labels.instance }} expires within two days
          description: >-
            The certificate of {{ $labels.job }} on {{ $labels.instance }} expires in {{ $value | humanizeDuration }}. Other processes will
            then reject its connections.
          action: >-
            Start a member that can renew certificates (`mosectl cluster status`, column CA KEY). Otherwise create a token and let the process
            join again (docs/guides/access.md, "Certificates").

  - name: mosec-control-plane
    rules:
      # If a majority has contact with a leader, the leader is a new member that Prometheus does not scrape yet.
      - alert: MosecNoLeader
        expr: |
          sum(mosec_control_plane_leader) == 0
            unless sum(mosec_control_plane_leader_known) > max(mosec_control_plane_members) / 2
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: The control plane has no leader
          description: >-
            The control plane has had no leader for longer than an election takes. Gateways and agents continue to serve requests, but deploys,
            scaling and the replacement of replicas are paused.
          action: >-
            Check how many members are up ("Members up" on the control-plane dashboard), and start the others. If a majority is up, look for
            members that cannot reach each other (MosecMemberWithoutLeader).
      # A member that is being added does not vote. Members of older releases do not report votes, so all of them count.
      # One or two members never tolerate a failure.
      - alert: MosecQuorumAtRisk
        expr: |
          sum(up{job="mosec-control-plane"} unless on (job, instance) mosec_control_plane_voter == 0)
            <= floor(((max(mosec_control_plane_voters) or max(mosec_control_plane_members)) > 2) / 2) + 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The control plane cannot lose another member
          description: Only {{ $value }} voting members of the control plane are up. If one more fails, there is no majority.
          action: >-
            Start the member that is down (see MosecProcessDown). If it lost its disk, start it with an empty data directory, and it copies the
            state from the others. If it lost its host, add a new member with `mosectl cluster add` and remove the old one.
      - alert: MosecMemberWithoutLeader
        expr: mosec_control_plane_leader_known == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.instance }} has no leader
          description: The member on {{ $labels.instance }} has had no contact with a leader for a minute. It may reject requests or return old data.
          action: Check whether {{ $labels.instance }} can reach the other members on port 7400, and whether its clock and certificate are valid.
      # Count leaders, not terms, because a failed election also starts a new term. Round, because `increase`
      # extrapolates three changes, as in a restart of three members, to slightly more.
      - alert: MosecFrequentLeaderChanges
        expr: round(sum by (job) (increase(mosec_control_plane_leaderships_total[15m]))) > 3
        labels: {severity: warning}
        annotations:
          summary: The control plane changes its leader repeatedly
          description: The control plane elected {{ $value | printf "%.0f" }} leaders within 15 minutes.
          action: >-
            Members are too slow or lose their connections. Check their CPU, their disks and the network between them. "Leader history" on the
            control-plane dashboard shows which member led at which time.
      - alert: MosecMemberLags
        expr: mosec_control_plane_replication_lag_entries > 1000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.member }} is behind the leader
          description: Member {{ $labels.member }} is missing the last {{ $value }} log entries. It does not contribute to the majority.
          action: Check whether member {{ $labels.member }} is up and reachable, and whether its disk is full or slow.
      - alert: MosecApplyLags
        expr: mosec_control_plane_apply_lag_entries > 1000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.instance }} applies log entries too slowly
          description: The member on {{ $labels.instance }} has not applied {{ $value }} entries of its log yet.
          action: Check the CPU and disk of {{ $labels.instance }}. If both are fine, restart the member, which then reads its log again.
      # Snapshots replace log entries, so the size of a store is normally limited.
      - alert: MosecStoreGrows
        expr: |
          mosec_control_plane_store_bytes > 128 * 1024 * 1024
            and mosec_control_plane_store_bytes > 2 * (mosec_control_plane_store_bytes offset 6h)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The log store of member {{ $labels.instance }} keeps growing
          description: The log store on {{ $labels.instance }} uses {{ $value | humanize1024 }}B, more than twice as much as six hours ago.
          action: >-
            Check whether "Entries since the snapshot" on the control-plane dashboard drops regularly. Run `mosectl audit` to find the source of
            frequent changes. Check the free disk space.
      # The gauge names the pipeline: it has risen, or is new. The last line is for leaders of releases without it.
      - alert: MosecRolloutReverted
        expr: |
          (
            max by (job, pipeline) (changes(mosec_control_plane_pipeline_reverted[15m]) - resets(mosec_control_plane_pipeline_reverted[15m])) > 0
              or max by (job, pipeline) (mosec_control_plane_pipeline_reverted) > 0
                unless max by (job, pipeline) (mosec_control_plane_pipeline_reverted offset 15m)
          ) and on (job) increase(mosec_control_plane_rollouts_finished_total{outcome="reverted"}[15m]) > 0
            or on (job) sum by (job) (increase(mosec_control_plane_rollouts_finished_total{outcome="reverted"}[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: A rollout of {{ or $labels.pipeline "a pipeline" }} was reverted
          description: >-
            Within the last 15 minutes, a new revision was aborted, did not become healthy or exceeded its thresholds. The previous revision
            serves all requests.
          action: Run `mosectl history {{ or $labels.pipeline "PIPELINE" }}` to see the reason. Fix the problem and deploy again.

  # The leader decides these warnings, so the alerts agree with `mosectl status`.
  - name: mosec-hosts
    rules:
      - alert: MosecClockWrong
        expr: max by (role, name) (mosec_control_plane_warning{kind="clock"})
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The clock of {{ $labels.name }} is wrong
          description: The clock of {{ $labels.role }} {{ $labels.name }} differs from those of the other processes by 10 seconds or more, or a wrong clock has dated its certificate or key.
          action: Run `mosectl status` to see the difference. Enable NTP on the host, and keep its hardware clock in UTC.
      - alert: MosecProcessCopied
        expr: max by (role, name) (mosec_control_plane_warning{kind="copy"})
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: There is a copy of {{ $labels.name }}
          description: A second process has used the identity of {{ $labels.role }} {{ $labels.name }}, for example on a cloned host.
          action: Run `mosectl status` to see its host. Stop the copy, or let it join under another name.
      - alert: MosecDiskFilling
        expr: max by (role, name) (mosec_control_plane_warning{kind="disk_filling"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A disk of {{ $labels.name }} is filling up
          description: A disk of {{ $labels.role }} {{ $labels.name }} has less than 10 % of its space or inodes left.
          action: Run `mosectl status` to see the disk. Free some space, or enlarge it.
      - alert: MosecDiskFull
        expr: max by (role, name) (mosec_control_plane_warning{kind="disk_full"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A disk of {{ $labels.name }} is full
          description: A disk of {{ $labels.role }} {{ $labels.name }} has less than 5 % of its space or inodes left. Writes may fail at any time.
          action: Run `mosectl status` to see the disk. Free some space, or enlarge it.
      - alert: MosecIdentityExpiresSoon
        expr: max by (role, name) (mosec_control_plane_warning{kind="expiring"})
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The identity of {{ $labels.role }} {{ $labels.name }} expires soon
          description: The certificate or API key of {{ $labels.role }} {{ $labels.name }} is near the end of its lifetime.
          action: Run `mosectl status` to see the time that is left, and renew the identity (docs/guides/access.md).
      - alert: MosecIdentityExpired
        expr: max by (role, name) (mosec_control_plane_warning{kind="expired"})
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The identity of {{ $labels.role }} {{ $labels.name }} has expired
          description: The cluster no longer accepts the certificate or API key of {{ $labels.role }} {{ $labels.name }}.
          action: Run `mosectl status`. Renew the identity, or revoke it if it is no longer needed (docs/guides/access.md).

  - name: mosec-nodes
    rules:
      # The second line is for leaders of releases that do not name the node.
      - alert: MosecNodeDown
        expr: |
          max by (job, node) (mosec_control_plane_node_up) == 0 and on (job) mosec_control_plane_nodes{state="down"} > 0
            or on (job) max by (job) (mosec_control_plane_nodes{state="down"}) > 0
        labels: {severity: warning}
        annotations:
          summary: '{{ or $labels.node "A node" }} is down'
          description: The agent has been unreachable for too long. The control plane has moved its replicas to other nodes.
          action: >-
            Run `mosectl node list`, and start the agent. If the node cannot be repaired, check that the other nodes have enough capacity
            (MosecReplicasNotPlaced).
      - alert: MosecLeaseLost
        expr: mosec_agent_lease_held == 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: The agent on {{ $labels.instance }} has no lease
          description: >-
            The agent on {{ $labels.instance }} is running but has no lease, because the control plane cannot reach it or considers the node down.
          action: >-
            If MosecNoLeader is firing, fix that first. Otherwise check whether {{ $labels.instance }} can reach the control plane on port 7400,
            and read the agent's log.
      - alert: MosecLinkDown
        expr: mosec_dispatch_unreachable_nodes > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.job }} on {{ $labels.instance }} cannot reach a node'
          description: >-
            Nodes to which {{ $labels.job }} on {{ $labels.instance }} cannot connect: {{ $value }}. It sends them no requests.
          action: >-
            Run `mosectl status` to see the nodes and the cause. Check that the agent is running, that port 7443 is open for UDP or TCP, and that the
            advertised address is correct (docs/guides/troubleshoot.md, "A node is unreachable").
      - alert: MosecLinkLosesPackets
        expr: rate(mosec_link_lost_packets_total[5m]) / (rate(mosec_link_sent_packets_total[5m]) > 10) > 0.02
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Packet loss between {{ $labels.instance }} and {{ $labels.node }}
          description: '{{ $value | humanizePercentage }} of the packets from {{ $labels.instance }} to node {{ $labels.node }} are lost.'
          action: >-
            Check on the node dashboard ("Links to the node") whether one or all nodes are affected. If all links of one host lose packets, check
            its UDP receive buffer (`net.core.rmem_max`) and its network.
      - alert: MosecArenaNearlyFull
        expr: mosec_agent_arena_used_bytes / mosec_agent_arena_limit_bytes > 0.9
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Shared memory on {{ $labels.instance }} is nearly full
          description: >-
            {{ $value | humanizePercentage }} of the payload arena on {{ $labels.instance }} is in use. When it is full, requests fail with 503
            (arena_full) and streams are interrupted.
          action: Raise `MOSEC_ARENA_MIB`, or lower `capacity` or the batch size of stages with large payloads.
      - alert: MosecGpuLost
        expr: mosec_agent_gpu_lost == 1
        labels: {severity: warning}
        annotations:
          summary: GPU {{ $labels.gpu }} on {{ $labels.instance }} is lost
          description: GPU {{ $labels.gpu }} on {{ $labels.instance }} has failed. Its replicas move to other GPUs, if some are free.
          action: >-
            Run `mosectl node list` to see the reason, and look for Xid errors in the kernel log of the host. Drain the node, stop its agent,
            and reset the GPU or reboot.
      # The second line is for leaders of releases that do not name the stage.
      - alert: MosecReplicasNotPlaced
        expr: |
          max by (job, pipeline, stage) (mosec_control_plane_stage_replicas{state="unplaced"}) > 0
            or on (job) max by (job) (mosec_control_plane_replicas{state="unplaced"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Replicas of {{ or $labels.pipeline "a pipeline" }} cannot be placed
          description: 'Replicas for which no node has enough capacity, GPUs or matching labels: {{ $value }}.'
          action: Run `mosectl status` to see the replicas and the reasons. Add nodes, scale down, or change the requirements of the stage.

  - name: mosec-stages
    rules:
      # One bad request and its retries cause at most three restarts in ten minutes. The second condition ends the
      # alert when the node or its stage has been removed.
      - alert: MosecWorkerCrashLoop
        expr: round(increase(mosec_agent_worker_restarts_total[10m])) > 3 and mosec_agent_worker_restarts_total
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Workers of {{ $labels.pipeline }}/{{ $labels.stage }} crash on {{ $labels.instance }}
          description: >-
            Workers of stage {{ $labels.stage }} of {{ $labels.pipeline }} on {{ $labels.instance }} restarted {{ $value | printf "%.0f" }} times
            within ten minutes.
          action: >-
            Run `mosectl describe {{ $labels.pipeline }}` to see the last error, and `mosectl logs {{ $labels.pipeline }} --stage
            {{ $labels.stage }}` to see the worker logs. If this started with a deploy, run `mosectl rollback {{ $labels.pipeline }}`. Signal 9
            means that a worker exceeded the stage's memory limit.
      # The range covers the restart of such a replica, during which the gauges are 0.
      - alert: MosecReplicaFailing
        expr: max_over_time(mosec_agent_failing_workers[1m]) > 0 or max_over_time(mosec_agent_flaky_workers[1m]) > 0
        for: 90s
        labels: {severity: warning}
        annotations:
          summary: A replica of {{ $labels.pipeline }}/{{ $labels.stage }} fails on {{ $labels.instance }}
          description: >-
            A replica of stage {{ $labels.stage }} of {{ $labels.pipeline }} on {{ $labels.instance }} fails far more requests than the others.
            It gets few requests, so the stage has less capacity.
          action: Run `mosectl describe {{ $labels.pipeline }}` to see its last error. If a restart does not help, check the GPU and files of the node.
      - alert: MosecReplicaHung
        expr: increase(mosec_agent_hung_workers_total[10m]) > 0 and mosec_agent_hung_workers_total
        labels: {severity: warning}
        annotations:
          summary: A replica of {{ $labels.pipeline }}/{{ $labels.stage }} has hung on {{ $labels.instance }}
          description: >-
            Within the last ten minutes, the agent on {{ $labels.instance }} killed a worker of stage {{ $labels.stage }} of
            {{ $labels.pipeline }}, because it did not return from a batch.
          action: >-
            Run `mosectl logs {{ $labels.pipeline }} --stage {{ $labels.stage }}`. If the batch was only slow, raise the `timeout` of the stage.
      # Require failed requests, because workers are also not ready during their first start and while they drain. Include
      # code 499, because clients may disconnect before their request fails.
      - alert: MosecStageWithoutWorkers
        expr: |
          (sum by (pipeline, stage) (mosec_agent_ready_workers) == 0 and sum by (pipeline, stage) (mosec_agent_workers) > 0)
            and on (pipeline) sum by (pipeline) (rate(mosec_gateway_requests_total{code=~"5..|408|429|499"}[5m])) > 0
            unless on (pipeline) mosec_control_plane_pipeline_activity{state!="active"}
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No worker of {{ $labels.pipeline }}/{{ $labels.stage }} is ready
          description: Requests for {{ $labels.pipeline }} fail, because stage {{ $labels.stage }} has no ready worker.
          action: >-
            Run `mosectl describe {{ $labels.pipeline }}` to see why the workers do not start. If this started with a deploy, run `mosectl
            rollback {{ $labels.pipeline }}`.
      # A pipeline is in the state `failed` for only 30 s after each attempt. A later success ends the alert.
      - alert: MosecPipelineCannotStart
        expr: |
          max by (pipeline) (max_over_time(mosec_control_plane_pipeline_activity{state="failed"}[10m]))
            and on (pipeline) mosec_control_plane_pipeline_activity{state!="active"}
            unless on (pipeline) (
              max by (pipeline) (max_over_time(timestamp(mosec_control_plane_pipeline_activity{state="active"})[10m:15s]))
                > max by (pipeline) (max_over_time(timestamp(mosec_control_plane_pipeline_activity{state="failed"})[10m:15s]))
            )
        labels: {severity: critical}
        annotations:
          summary: A stopped pipeline cannot start
          description: The start of {{ $labels.pipeline }} has failed, so its requests fail with 503.
          action: Run `mosectl history {{ $labels.pipeline }} --scaling` to see the error.
      # This needs no failed request, because a stopped pipeline may have none for a long time.
      - alert: MosecPipelineUnavailable
        expr: max by (pipeline) (mosec_control_plane_pipeline_available) == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: A pipeline cannot serve
          description: Requests for {{ $labels.pipeline }} fail or would fail, because it has no reachable worker, has no room, or has failed to start.
          action: Run `mosectl rollout status {{ $labels.pipeline }} --exit-code` to see the reason.
      - alert: MosecJobsUnavailable
        expr: max by (pipeline) (mosec_control_plane_pipeline_jobs_available) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Jobs are rejected or do not run
          description: The gateways have no common, working store for the jobs of {{ $labels.pipeline }}, or none of them runs jobs.
          action: Run `mosectl status` to see the gateway and the reason.
      - alert: MosecJobStoreNearlyFull
        expr: max(mosec_gateway_job_store_bytes / (mosec_gateway_job_store_limit_bytes > 0)) > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The job store is nearly full
          description: Jobs and files use {{ $value | humanizePercentage }} of the limit, above which new ones get 429.
          action: Raise MOSEC_JOB_STORE_MIB of the gateways, shorten `jobs.keep`, or delete files.
      # A job fails only while others succeed, so the error budget does not notice if all attempts fail.
      - alert: MosecJobAttemptsFail
        expr: |
          sum by (pipeline) (increase(mosec_gateway_job_attempts_total{result="retried"}[10m])) >= 3
            unless sum by (pipeline) (increase(mosec_gateway_job_attempts_total{result="succeeded"}[10m])) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: All attempts of the jobs of {{ $labels.pipeline }} fail
          description: Within ten minutes, {{ $value | printf "%.0f" }} attempts of jobs of {{ $labels.pipeline }} have failed, and none has succeeded.
          action: Run `mosectl logs {{ $labels.pipeline }}`. If this started with a deploy, run `mosectl rollback {{ $labels.pipeline }}`.
      - alert: MosecJobsWaitLong
        expr: max by (pipeline) (mosec_gateway_oldest_job_seconds) > 12 * 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Jobs may expire before they finish
          description: A job of {{ $labels.pipeline }} is unfinished after {{ $value | humanizeDuration }}. Single jobs expire after 24 hours.
          action: Run `mosectl status`. Add replicas, or raise `jobs.parallel` or the `priority` of the pipeline.
      - alert: MosecQueueNearLimit
        expr: mosec_dispatch_queue_used_requests{job="mosec-gateway"} / (mosec_dispatch_queue_limit_requests > 0) > 0.8
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The queue of {{ $labels.pipeline }}/{{ $labels.stage }} is nearly full
          description: >-
            The queue of stage {{ $labels.stage }} of {{ $labels.pipeline }} on {{ $labels.instance }} is at {{ $value | humanizePercentage }} of
            its capacity. When it is full, requests are rejected with 429.
          action: >-
            Add replicas with `mosectl scale {{ $labels.pipeline }} {{ $labels.stage }}=N`, or reduce the load. If the load has not grown, check
            whether workers are slow or missing ("Workers" on the pipeline dashboard).
      # Full queues of later stages do not reject requests. Instead, the previous stage waits.
      - alert: MosecQueueSlowsEarlierStages
        expr: mosec_dispatch_queue_used_requests{job="mosec-agent"} / (mosec_dispatch_queue_limit_requests > 0) > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The queue of {{ $labels.pipeline }}/{{ $labels.stage }} on {{ $labels.instance }} slows down earlier stages
          description: >-
            The queue of stage {{ $labels.stage }} of {{ $labels.pipeline }} on {{ $labels.instance }} is at {{ $value | humanizePercentage }} of
            its capacity. Earlier stages must wait, and requests accumulate in the first stage's queue.
          action: >-
            This stage is the bottleneck. Add replicas only here: `mosectl scale {{ $labels.pipeline }} {{ $labels.stage }}=N`. If the load has
            not grown, check whether workers are slow or missing ("Workers" on the pipeline dashboard).
      # Ignore short queues, because their length fluctuates, and queues with limit 0, because they accept no new requests.
      - alert: MosecQueueGrows
        expr: |
          predict_linear(mosec_dispatch_queue_used_requests[10m], 900) > (mosec_dispatch_queue_limit_requests > 0)
            and mosec_dispatch_queue_used_requests > 0.2 * mosec_dispatch_queue_limit_requests
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The queue of {{ $labels.pipeline }}/{{ $labels.stage }} keeps growing
          description: >-
            At its current rate, the queue of stage {{ $labels.stage }} of {{ $labels.pipeline }} on {{ $labels.instance }} will be full within 15
            minutes.
          action: >-
            On the pipeline dashboard, compare "Requests" with the day before and check "Worker time" and "Batch fill". Add replicas before the
            queue is full: `mosectl scale {{ $labels.pipeline }} {{ $labels.stage }}=N`.
      - alert: MosecRequestsRejected
        expr: |
          sum by (pipeline, reason) (rate(mosec_gateway_rejected_total{reason=~"queue_full|no_replica|body_memory|job_store_.+"}[5m]))
            > on (pipeline) group_left 0.01 * sum by (pipeline) (rate(mosec_gateway_requests_total[5m]))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Requests of {{ $labels.pipeline }} are rejected ({{ $labels.reason }})
          description: >-
            Over the last five minutes, {{ $value | printf "%.1f" }} requests of {{ $labels.pipeline }} per second were rejected with
            {{ $labels.reason }}, more than 1 % of all requests.
          action: >-
            For queue_full, add replicas. For no_replica, run `mosectl describe {{ $labels.pipeline }}`. For body_memory, add gateways or send
            smaller requests. For the job store, see `mosectl status`.
      # With a short timeout, an overloaded queue stays short.
      - alert: MosecRequestsExpire
        expr: |
          sum by (pipeline, stage) (
            rate(mosec_agent_requests_total{result="expired"}[5m]) or rate(mosec_dispatch_expired_total[5m])
          ) > on (pipeline) group_left 0.05 * (sum by (pipeline) (rate(mosec_gateway_requests_total[5m])) > 0)
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Stage {{ $labels.pipeline }}/{{ $labels.stage }} cannot keep up
          description: >-
            Over the last five minutes, {{ $value | printf "%.1f" }} requests per second expired while they waited for stage {{ $labels.stage }}
            of {{ $labels.pipeline }}, more than 5 % of all requests.
          action: >-
            Run `mosectl status` to see what limits the stage. If its replicas are busy, add more with `mosectl scale {{ $labels.pipeline }}
            {{ $labels.stage }}=N`.
      # Engines, generators and steps have one credit for each concurrent request. Other stages complete batches.
      - alert: MosecConcurrencyNearLimit
        expr: |
          sum by (pipeline, stage) (mosec_agent_in_flight_batches) / (sum by (pipeline, stage) (mosec_agent_credits) > 0) > 0.9
            unless sum by (pipeline, stage) (rate(mosec_agent_worker_seconds_count[10m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The replicas of {{ $labels.pipeline }}/{{ $labels.stage }} are nearly full
          description: >-
            Stage {{ $labels.stage }} of {{ $labels.pipeline }} has {{ $value | humanizePercentage }} of its maximum number of concurrent
            requests. At the limit, new requests wait until a stream ends.
          action: >-
            Add replicas with `mosectl scale {{ $labels.pipeline }} {{ $labels.stage }}=N`. If the model can serve more requests at the same
            time, raise `max_concurrency`, or `max_batch_size` of a StepWorker.
      # Engines have queues of their own, which the alerts above cannot see.
      - alert: MosecFirstPartSlow
        expr: histogram_quantile(0.9, sum by (le, pipeline, route) (rate(mosec_gateway_stream_first_part_seconds_bucket[5m]))) > 30
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Streams of {{ $labels.pipeline }} start slowly
          description: >-
            One in ten streams of route {{ $labels.route }} of {{ $labels.pipeline }} waits more than {{ $value | humanizeDuration }} for its
            first part.
          action: >-
            Check "Wait in the queue" and "Worker utilization" on the pipeline dashboard, and the engine's own metrics. If requests wait, add
            replicas.
