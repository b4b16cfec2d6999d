# Unit tests of the alerts: promtool test rules rules.test.yml
rule_files: [rules.yml]
evaluation_interval: 1m

tests:
  - name: a healthy cluster causes no alerts
    interval: 1m
    input_series:
      - { series: 'up{job="kontiki",instance="n1"}', values: 1x90 }
      - { series: 'kontiki_raft_has_leader{job="kontiki",instance="n1"}', values: 1x90 }
      - { series: 'kontiki_raft_has_quorum{job="kontiki",instance="n1"}', values: 1x90 }
      - { series: 'kontiki_raft_leader_changes_total{job="kontiki",instance="n1"}', values: 1x90 }
      - { series: 'kontiki_raft_committed_index{job="kontiki",instance="n1"}', values: 0+1000x90 }
      - { series: 'kontiki_raft_applied_index{job="kontiki",instance="n1"}', values: 0+1000x90 }
      - { series: 'kontiki_raft_state_diverged{job="kontiki",instance="n1"}', values: 0x90 }
      - { series: 'kontiki_raft_state_mismatches_total{job="kontiki",instance="n1"}', values: 0x60 1x30 }
      - { series: 'kontiki_raft_stranded_replicas{job="kontiki",instance="n1"}', values: 0x90 }
      - { series: 'kontiki_setting_differing_members{job="kontiki",instance="n1",setting="api-audiences"}', values: 0x90 }
      - { series: 'kontiki_raft_disk_low{job="kontiki",instance="n1"}', values: 0x90 }
      - { series: 'kontiki_raft_disk_available_bytes{job="kontiki",instance="n1"}', values: 1e11-1e6x90 }
      - { series: 'kontiki_raft_append_duration_seconds_bucket{job="kontiki",instance="n1",le="0.0128"}', values: 0+100x90 }
      - { series: 'kontiki_raft_append_duration_seconds_bucket{job="kontiki",instance="n1",le="+Inf"}', values: 0+100x90 }
      - { series: 'kontiki_rocksdb_stall_seconds_total{job="kontiki",instance="n1",database="log"}', values: 0x90 }
      - { series: 'kontiki_certificate_expiration_timestamp_seconds{job="kontiki",instance="n1",certificate="peer"}', values: 31536000x90 }
      - { series: 'kontiki_snapshot_last_success_timestamp_seconds{job="kontiki",instance="n1"}', values: 0+60x90 }
      - { series: 'apiserver_request_total{job="kontiki",instance="n1",verb="GET",code="200"}', values: 0+6000x90 }
      - { series: 'apiserver_request_sli_duration_seconds_count{job="kontiki",instance="n1",verb="GET",scope="resource"}', values: 0+6000x90 }
      - { series: 'apiserver_request_sli_duration_seconds_bucket{job="kontiki",instance="n1",verb="GET",scope="resource",le="1"}', values: 0+6000x90 }
    promql_expr_test:
      - { expr: 'ALERTS', eval_time: 80m, exp_samples: [] }
      - { expr: 'apiserver_request:burnrate5m', eval_time: 80m, exp_samples: [{ labels: 'apiserver_request:burnrate5m{job="kontiki",verb="read"}', value: 0 }] }

  - name: the loss of a quorum leaves no leader
    interval: 1m
    input_series:
      - { series: 'up{job="kontiki",instance="n1"}', values: 1x10 }
      - { series: 'up{job="kontiki",instance="n2"}', values: 1x4 0x5 }
      - { series: 'up{job="kontiki",instance="n3"}', values: 1x4 0x5 }
      - { series: 'kontiki_raft_has_leader{job="kontiki",instance="n1"}', values: 1x4 0x5 }
      - { series: 'kontiki_raft_has_leader{job="kontiki",instance="n2"}', values: 1x4 stale }
      - { series: 'kontiki_raft_has_quorum{job="kontiki",instance="n1"}', values: 1x4 0x5 }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 4m, exp_samples: [] }
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - { labels: '{alertname="KontikiNoLeader",severity="critical"}', value: 1 }
          - { labels: '{alertname="KontikiNoQuorum",severity="warning"}', value: 1 }
          - { labels: '{alertname="KontikiReplicaDown",severity="warning"}', value: 2 }

  - name: a dead virtual IP is critical, and one without a successor is a warning
    interval: 1m
    input_series:
      - { series: 'kontiki_virtual_ip_problem{job="kontiki",instance="n1",cause="unreachable"}', values: 0x4 1x4 0x20 }
      - { series: 'kontiki_virtual_ip_problem{job="kontiki",instance="n2",cause="unreachable"}', values: 0x4 1x4 0x20 }
      - { series: 'kontiki_virtual_ip_problem{job="kontiki",instance="n1",cause="differs"}', values: 0x4 1x25 }
    promql_expr_test:
      - { expr: 'ALERTS', eval_time: 4m, exp_samples: [] }
      - expr: count by (alertname, severity, cause) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples: [{ labels: '{alertname="KontikiVirtualIPDown",severity="critical",cause="unreachable"}', value: 1 }]
      - expr: count by (alertname, severity, cause) (ALERTS{alertstate="firing"})
        eval_time: 16m
        exp_samples: [{ labels: '{alertname="KontikiVirtualIPAtRisk",severity="warning",cause="differs"}', value: 1 }]

  - name: a member whose disk hangs is named once, with the cause
    interval: 1m
    input_series:
      - { series: 'kontiki_raft_member_problem{job="kontiki",instance="n1",member="n1",cause="disk_hung"}', values: _x4 1x5 stale }
      - { series: 'kontiki_raft_member_problem{job="kontiki",instance="n2",member="n1",cause="disk_hung"}', values: _x4 1x5 stale }
    promql_expr_test:
      - expr: count by (alertname, member, cause) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples: [{ labels: '{alertname="KontikiMemberUnhealthy",member="n1",cause="disk_hung"}', value: 1 }]
      - { expr: 'ALERTS', eval_time: 12m, exp_samples: [] }

  - name: a cluster that is down has no leader
    interval: 1m
    input_series: [{ series: 'up{job="kontiki",instance="n1"}', values: 0x10 }]
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing",severity="critical"})
        eval_time: 5m
        exp_samples: [{ labels: '{alertname="KontikiNoLeader"}', value: 1 }]

  - name: a stranded replica ends the redundancy until it has caught up
    interval: 1m
    input_series:
      - { series: 'kontiki_raft_stranded_replicas{job="kontiki",instance="n1"}', values: 0x4 1x5 0x5 }
      - { series: 'kontiki_raft_stranded_replicas{job="kontiki",instance="w1"}', values: 0x4 1x5 0x5 }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples: [{ labels: '{alertname="KontikiNoRedundancy"}', value: 1 }]
      - { expr: 'ALERTS', eval_time: 13m, exp_samples: [] }

  - name: states differ until a majority shows the diverged one
    interval: 1m
    input_series:
      - { series: 'kontiki_raft_state_mismatches_total{job="kontiki",instance="n1"}', values: 0+12x30 }
      - { series: 'kontiki_raft_state_diverged{job="kontiki",instance="n1"}', values: 0x20 1x10 }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples: [{ labels: '{alertname="KontikiStatesDiffer"}', value: 1 }]
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples: [{ labels: '{alertname="KontikiStateDiverged"}', value: 1 }]

  - name: a replica that stands still lags
    interval: 1m
    input_series:
      - { series: 'kontiki_raft_committed_index{job="kontiki",instance="n1"}', values: 0+10x20 }
      - { series: 'kontiki_raft_applied_index{job="kontiki",instance="n1"}', values: 0+10x20 }
      - { series: 'kontiki_raft_applied_index{job="kontiki",instance="n2"}', values: 0+10x5 50x15 }
      - { series: 'kontiki_raft_leader_changes_total{job="kontiki",instance="n1"}', values: 1+1x20 }
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 18m
        exp_samples:
          - { labels: '{alertname="KontikiReplicaLags",instance="n2"}', value: 1 }
          - { labels: '{alertname="KontikiLeaderChanges",instance="n1"}', value: 1 }

  - name: settings that differ for longer than a rolling change are reported once
    interval: 1m
    input_series:
      - { series: 'kontiki_setting_differing_members{job="kontiki",instance="n1",setting="api-audiences"}', values: 1x10 2x10 0x30 }
      - { series: 'kontiki_setting_differing_members{job="kontiki",instance="n1",setting="authorization-mode"}', values: 1x50 }
      - { series: 'kontiki_setting_differing_members{job="kontiki",instance="n2",setting="authorization-mode"}', values: 1x50 }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 20m, exp_samples: [] }
      - expr: count by (alertname, setting) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples: [{ labels: '{alertname="KontikiSettingsDiffer",setting="authorization-mode"}', value: 1 }]

  - name: a release that waits for longer than a rolling change is reported
    interval: 1m
    input_series:
      - { series: 'kontiki_release_waiting_members{job="kontiki",instance="n1"}', values: 1x50 }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 20m, exp_samples: [] }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples: [{ labels: '{alertname="KontikiReleaseWaits"}', value: 1 }]

  - name: a disk that fills up is reported before it is full
    interval: 1m
    input_series:
      - { series: 'kontiki_raft_disk_available_bytes{job="kontiki",instance="n1"}', values: 1e11-1e8x90 }
      - { series: 'kontiki_raft_disk_low{job="kontiki",instance="n2"}', values: 0x10 1x80 }
      - { series: 'kontiki_raft_state_diverged{job="kontiki",instance="n3"}', values: 1x90 }
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 80m
        exp_samples:
          - { labels: '{alertname="KontikiDiskFillsUp",instance="n1"}', value: 1 }
          - { labels: '{alertname="KontikiDiskLow",instance="n2"}', value: 1 }
          - { labels: '{alertname="KontikiStateDiverged",instance="n3"}', value: 1 }

  - name: objects that outgrow the memory are reported before they are refused
    interval: 1m
    input_series:
      - { series: 'kontiki_memory_objects_bytes{job="kontiki",instance="n1"}', values: 0+1x105 99x30 }
      - { series: 'kontiki_memory_objects_budget_bytes{job="kontiki",instance="n1"}', values: 100x136 }
      - { series: 'kontiki_memory_refused_writes_total{job="kontiki",instance="n1"}', values: 0x100 0+1x12 12x22 }
    promql_expr_test:
      - { expr: 'ALERTS', eval_time: 69m, exp_samples: [] }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 76m
        exp_samples: [{ labels: '{alertname="KontikiMemoryFillsUp"}', value: 1 }]
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 100m
        exp_samples: [{ labels: '{alertname="KontikiMemoryFull"}', value: 1 }]
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 108m
        exp_samples: [{ labels: '{alertname="KontikiMemoryFull"}', value: 1 }]
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 130m
        exp_samples: [{ labels: '{alertname="KontikiMemoryFillsUp"}', value: 1 }]

  - name: a full store names its culprit
    interval: 1m
    input_series:
      - { series: 'kontiki_memory_objects_bytes{job="kontiki",instance="n1"}', values: 101x5 }
      - { series: 'kontiki_memory_objects_budget_bytes{job="kontiki",instance="n1"}', values: 100x5 }
      - series: 'kontiki_memory_culprit_bytes{job="kontiki",instance="n1",resource="configmaps",object_namespace="ci",user="robot"}'
        values: 25x5
      - { series: 'kontiki_memory_culprit_bytes{job="kontiki",instance="n2",resource="nodes"}', values: 9x5 }
    alert_rule_test:
      - alertname: KontikiMemoryFull
        eval_time: 2m
        exp_alerts:
          - exp_labels: { job: kontiki, severity: critical }
            exp_annotations:
              summary: The smallest replica has no memory for more objects
              description: >-
                Most of the growth is configmaps in the namespace ci, written by robot. That is refused first.
                `kontiki usage` shows what takes the memory, and `kontiki status` names the replica. Delete objects, or
                restart it with a higher memory limit. See docs/memory.md.

  - name: slow disks are reported
    interval: 1m
    input_series:
      - { series: 'kontiki_raft_append_duration_seconds_bucket{job="kontiki",instance="n1",le="0.4096"}', values: 0+10x30 }
      - { series: 'kontiki_raft_append_duration_seconds_bucket{job="kontiki",instance="n1",le="0.8192"}', values: 0+100x30 }
      - { series: 'kontiki_raft_append_duration_seconds_bucket{job="kontiki",instance="n1",le="+Inf"}', values: 0+100x30 }
      - { series: 'kontiki_rocksdb_stall_seconds_total{job="kontiki",instance="n1",database="state"}', values: 0+3x30 }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples:
          - { labels: '{alertname="KontikiSlowSyncs"}', value: 1 }
          - { labels: '{alertname="KontikiWritesStalled"}', value: 1 }

  - name: certificates and backups are watched
    interval: 1m
    input_series:
      - { series: 'kontiki_certificate_expiration_timestamp_seconds{job="kontiki",instance="n1",certificate="peer"}', values: 2590000x90 }
      - { series: 'kontiki_snapshot_last_success_timestamp_seconds{job="kontiki",instance="n1"}', values: -100000x90 }
      - { series: 'apiserver_client_certificate_expiration_seconds_bucket{job="kontiki",instance="n1",le="345600"}', values: 0+10x90 }
      - { series: 'apiserver_client_certificate_expiration_seconds_bucket{job="kontiki",instance="n1",le="+Inf"}', values: 0+10x90 }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 80m
        exp_samples:
          - { labels: '{alertname="KontikiCertificateExpires"}', value: 1 }
          - { labels: '{alertname="KontikiClientCertificateExpires"}', value: 1 }
          - { labels: '{alertname="KontikiBackupTooOld"}', value: 1 }

  - name: changes that wait for the backup are reported
    interval: 1m
    input_series:
      - { series: 'kontiki_backup_lag_seconds{job="kontiki",instance="n1"}', values: 0+60x20 }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertname="KontikiBackupBehind",alertstate="firing"})
        eval_time: 9m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertname="KontikiBackupBehind",alertstate="firing"})
        eval_time: 12m
        exp_samples: [{ labels: '{alertname="KontikiBackupBehind"}', value: 1 }]

  - name: lost audit events are reported
    interval: 1m
    input_series:
      - { series: 'apiserver_audit_error_total{job="kontiki",instance="n1",plugin="log"}', values: 0x10 5x20 }
      - { series: 'apiserver_audit_error_total{job="kontiki",instance="n2",plugin="log"}', values: 0x30 }
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: [{ labels: '{alertname="KontikiAuditEventsLost",instance="n1"}', value: 1 }]

  - name: failed and slow requests burn the error budget
    interval: 1m
    input_series:
      - { series: 'up{job="kontiki",instance="n1"}', values: 1x100 }
      - { series: 'kontiki_raft_has_leader{job="kontiki",instance="n1"}', values: 1x100 }
      - { series: 'apiserver_request_total{job="kontiki",instance="n1",verb="PUT",code="200"}', values: 0+750x100 }
      - { series: 'apiserver_request_total{job="kontiki",instance="n1",verb="PUT",code="503"}', values: 0+250x100 }
      - { series: 'apiserver_request_sli_duration_seconds_count{job="kontiki",instance="n1",verb="PUT",scope="resource"}', values: 0+1000x100 }
      - { series: 'apiserver_request_sli_duration_seconds_bucket{job="kontiki",instance="n1",verb="PUT",scope="resource",le="1"}', values: 0+1000x100 }
      - { series: 'apiserver_request_total{job="kontiki",instance="n1",verb="LIST",code="200"}', values: 0+1000x100 }
      - { series: 'apiserver_request_sli_duration_seconds_count{job="kontiki",instance="n1",verb="LIST",scope="namespace"}', values: 0+1000x100 }
      - { series: 'apiserver_request_sli_duration_seconds_bucket{job="kontiki",instance="n1",verb="LIST",scope="namespace",le="5"}', values: 0+900x100 }
      - { series: 'apiserver_terminated_watchers_total{job="kontiki",instance="n1",group="",resource="pods"}', values: 0+2x100 }
    promql_expr_test:
      - expr: round(apiserver_request:burnrate1h, 0.01)
        eval_time: 95m
        exp_samples:
          - { labels: '{job="kontiki",verb="read"}', value: 0.1 }
          - { labels: '{job="kontiki",verb="write"}', value: 0.25 }
      - expr: count by (alertname, verb, long) (ALERTS{alertstate="firing",severity="critical"})
        eval_time: 95m
        exp_samples:
          - { labels: '{alertname="KontikiErrorBudgetBurn",verb="write",long="1h"}', value: 1 }
          - { labels: '{alertname="KontikiErrorBudgetBurn",verb="write",long="6h"}', value: 1 }
          - { labels: '{alertname="KontikiErrorBudgetBurn",verb="read",long="6h"}', value: 1 }
      - expr: count by (alertname) (ALERTS{alertstate="firing",alertname="KontikiWatchesTerminated"})
        eval_time: 95m
        exp_samples: [{ labels: '{alertname="KontikiWatchesTerminated"}', value: 1 }]

  - name: the error budget burns with the buckets of Prometheus 3, and scrapes don't count
    interval: 1m
    input_series:
      - { series: 'up{job="kontiki",instance="n1"}', values: 1x300 }
      - { series: 'apiserver_request_total{job="kontiki",instance="n1",verb="PUT",code="200"}', values: 0+1000x300 }
      - { series: 'apiserver_request_sli_duration_seconds_count{job="kontiki",instance="n1",verb="PUT",scope="resource"}', values: 0+1000x300 }
      - { series: 'apiserver_request_sli_duration_seconds_bucket{job="kontiki",instance="n1",verb="PUT",scope="resource",le="1.0"}', values: 0+750x300 }
      - { series: 'apiserver_request_total{job="kontiki",instance="n1",verb="LIST",code="200"}', values: 0+3000x300 }
      - { series: 'apiserver_request_sli_duration_seconds_count{job="kontiki",instance="n1",verb="LIST"}', values: 0+3000x300 }
      - { series: 'apiserver_request_sli_duration_seconds_bucket{job="kontiki",instance="n1",verb="LIST",scope="resource",le="1.0"}', values: 0+800x300 }
      - { series: 'apiserver_request_sli_duration_seconds_bucket{job="kontiki",instance="n1",verb="LIST",scope="namespace",le="5.0"}', values: 0+800x300 }
      - { series: 'apiserver_request_sli_duration_seconds_bucket{job="kontiki",instance="n1",verb="LIST",scope="cluster",le="30.0"}', values: 0+800x300 }
      - { series: 'apiserver_request_total{job="kontiki",instance="n1",verb="GET",subresource="/metrics",code="200"}', values: 0+9000x300 }
      # A replica of an earlier release.
      - { series: 'apiserver_request_sli_duration_seconds_count{job="kontiki",instance="n1",verb="GET",subresource="/metrics"}', values: 0+9000x300 }
    promql_expr_test:
      - expr: round(apiserver_request:burnrate1h, 0.01)
        eval_time: 200m
        exp_samples:
          - { labels: '{job="kontiki",verb="read"}', value: 0.2 }
          - { labels: '{job="kontiki",verb="write"}', value: 0.25 }
      - expr: count by (long) (ALERTS{alertstate="firing",alertname="KontikiErrorBudgetBurn"})
        eval_time: 200m
        exp_samples:
          - { labels: '{long="1h"}', value: 2 }
          - { labels: '{long="6h"}', value: 2 }
          - { labels: '{long="1d"}', value: 2 }
          - { labels: '{long="3d"}', value: 2 }

  - name: dropped lines of the log are reported
    interval: 1m
    input_series: [{ series: 'kontiki_log_lines_dropped_total{job="kontiki",instance="n1"}', values: 0x4 70x5 }]
    promql_expr_test:
      - { expr: 'ALERTS{alertname="KontikiLogLinesDropped"}', eval_time: 4m, exp_samples: [] }
      - expr: count(ALERTS{alertstate="firing",alertname="KontikiLogLinesDropped"})
        eval_time: 6m
        exp_samples: [{ labels: '{}', value: 1 }]
