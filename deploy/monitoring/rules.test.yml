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

  - name: findings with a named alert fire that one, and no other
    interval: 1m
    input_series:
      - { series: 'kontiki_finding{job="kontiki",instance="n1",member="n2",part="raft",cause="disk_hung",severity="critical"}', values: 1x70 }
      - { series: 'kontiki_finding{job="kontiki",instance="n1",member="n2",part="connections",cause="silent",severity="unknown"}', values: 1x70 }
      - { series: 'kontiki_finding{job="kontiki",instance="n1",member="w1",part="raft",cause="no_quorum",severity="critical"}', values: 1x70 }
      - { series: 'kontiki_finding{job="kontiki",instance="n1",member="n3",part="raft",cause="diverged",severity="critical"}', values: 1x70 }
      - { series: 'kontiki_finding{job="kontiki",instance="n1",part="raft",cause="stranded",severity="critical"}', values: 1x70 }
      - { series: 'kontiki_finding{job="kontiki",instance="n1",part="virtual_ip",cause="new",severity="critical"}', values: 1x70 }
      - { series: 'kontiki_finding{job="kontiki",instance="n1",part="virtual_ip",cause="alone",severity="warning"}', values: 1x70 }
      - { series: 'kontiki_finding{job="kontiki",instance="n1",part="settings",cause="differ",severity="warning"}', values: 1x70 }
      - { series: 'kontiki_finding{job="kontiki",instance="n1",part="backup",cause="divided",severity="warning"}', values: 1x70 }
      - { series: 'kontiki_finding{job="kontiki",instance="n1",part="release",cause="waits",severity="warning"}', values: 1x70 }
      - { series: 'kontiki_finding{job="kontiki",instance="n1",member="n2",part="certificates",cause="ends_soon",severity="warning"}', values: 1x70 }
      - { series: 'kontiki_finding{job="kontiki",instance="n1",member="n2",part="clients",cause="ends_soon",severity="warning"}', values: 1x70 }
      - { series: 'kontiki_virtual_ip_problem{job="kontiki",instance="n1",cause="new"}', values: 1x70 }
    promql_expr_test:
      - expr: count by (alertname, member, cause) (ALERTS{alertstate="firing"})
        eval_time: 65m
        exp_samples:
          - { labels: '{alertname="KontikiMemberUnhealthy",member="n2",cause="disk_hung"}', value: 1 }
          - { labels: '{alertname="KontikiNoQuorum",member="w1"}', value: 1 }
          - { labels: '{alertname="KontikiStateDiverged",member="n3"}', value: 1 }
          - { labels: '{alertname="KontikiNoRedundancy"}', value: 1 }
          - { labels: '{alertname="KontikiVirtualIPDown",cause="new"}', value: 1 }
          - { labels: '{alertname="KontikiVirtualIPAtRisk",cause="alone"}', value: 1 }
          - { labels: '{alertname="KontikiSettingsDiffer"}', value: 1 }
          - { labels: '{alertname="KontikiReleaseWaits"}', value: 1 }
          - { labels: '{alertname="KontikiCertificateExpires",member="n2"}', value: 1 }
          - { labels: '{alertname="KontikiClientCertificateExpires"}', value: 1 }

  - name: a finding and its gauge fire once, and a witness and a replica of an earlier release still alert
    interval: 1m
    input_series:
      - { series: 'kontiki_finding{job="kontiki",instance="n1",member="n3",part="raft",cause="unreachable",severity="warning"}', values: 1x70 }
      - { series: 'kontiki_raft_member_problem{job="kontiki",instance="old",member="n3",cause="unreachable"}', values: 1x70 }
      - { series: 'kontiki_finding{job="kontiki",instance="n1",member="n1",part="raft",cause="no_quorum",severity="critical"}', values: 1x70 }
      - { series: 'kontiki_raft_has_quorum{job="kontiki",instance="n1"}', values: 0x70 }
      - { series: 'kontiki_raft_has_quorum{job="kontiki",instance="w1"}', values: 0x70 }
      - { series: 'kontiki_finding{job="kontiki",instance="n1",part="settings",cause="differ",severity="warning"}', values: 1x70 }
      - { series: 'kontiki_setting_differing_members{job="kontiki",instance="old",setting="api-audiences"}', values: 1x70 }
      - { series: 'kontiki_finding{job="kontiki",instance="n1",member="n1",part="certificates",cause="ends_soon",severity="warning"}', values: 1x70 }
      - { series: 'kontiki_certificate_expiration_timestamp_seconds{job="kontiki",instance="n1",certificate="peer"}', values: 2000000x70 }
      - { series: 'kontiki_certificate_expiration_timestamp_seconds{job="kontiki",instance="old",certificate="peer"}', values: 2000000x70 }
      - { series: 'kontiki_finding{job="kontiki",instance="n1",member="old",part="process",cause="earlier_release",severity="unknown"}', values: 1x70 }
    promql_expr_test:
      - expr: count by (alertname, instance, member) (ALERTS{alertstate="firing"})
        eval_time: 65m
        exp_samples:
          - { labels: '{alertname="KontikiMemberUnhealthy",member="n3"}', value: 1 }
          - { labels: '{alertname="KontikiNoQuorum",instance="n1"}', value: 1 }
          - { labels: '{alertname="KontikiNoQuorum",instance="w1"}', value: 1 }
          - { labels: '{alertname="KontikiSettingsDiffer"}', value: 1 }
          - { labels: '{alertname="KontikiCertificateExpires",member="n1"}', value: 1 }
          - { labels: '{alertname="KontikiCertificateExpires",instance="old"}', value: 1 }
          - { labels: '{alertname="KontikiFindingUnknown",member="old"}', value: 1 }

  - name: a finding that outlasts its gauge fires no second alert
    interval: 1m
    input_series:
      - { series: 'kontiki_raft_state_diverged{job="kontiki",instance="n2"}', values: 1x5 stale }
      - { series: 'kontiki_finding{job="kontiki",instance="n1",member="n2",part="raft",cause="diverged",severity="critical"}', values: 1x6 stale }
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - { labels: '{alertname="KontikiStateDiverged",instance="n2"}', value: 1 }
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 6m, exp_samples: [] }

  - name: other findings alert once by their severity, also those of a later release
    interval: 1m
    input_series:
      - { series: 'kontiki_finding{job="kontiki",instance="n1",member="n2",part="start",cause="would_not_start",severity="critical"}', values: 1x70 }
      - { series: 'kontiki_finding{job="kontiki",instance="n2",member="n2",part="start",cause="would_not_start",severity="critical"}', values: 1x70 }
      - { series: 'kontiki_finding{job="kontiki",instance="n1",member="n2",part="certificates",cause="ends_soon",severity="critical"}', values: 1x70 }
      - { series: 'kontiki_finding{job="kontiki",instance="n1",part="raft",cause="new",severity="critical"}', values: 1x70 }
      - { series: 'kontiki_finding{job="kontiki",instance="n2",member="n2",part="new",cause="new",severity="warning"}', values: 1x70 }
      - { series: 'kontiki_finding{job="kontiki",instance="n1",member="n2",part="other",cause="new",severity="warning"}', values: 1x70 }
      - { series: 'kontiki_finding{job="kontiki",instance="n1",member="n3",part="connections",cause="silent",severity="unknown"}', values: 1x70 }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 1m, exp_samples: [] }
      - expr: count by (alertname, severity, part, member) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples:
          - { labels: '{alertname="KontikiFindingCritical",severity="critical",part="start",member="n2"}', value: 1 }
          - { labels: '{alertname="KontikiFindingCritical",severity="critical",part="certificates",member="n2"}', value: 1 }
          - { labels: '{alertname="KontikiFindingCritical",severity="critical",part="raft"}', value: 1 }
      - { expr: 'ALERTS{alertstate="firing",severity!="critical"}', eval_time: 29m, exp_samples: [] }
      - expr: count by (alertname, severity, part, member) (ALERTS{alertstate="firing",severity!="critical"})
        eval_time: 59m
        exp_samples:
          - { labels: '{alertname="KontikiFindingWarning",severity="warning",part="new",member="n2"}', value: 1 }
      - expr: count by (alertname, severity, part, member) (ALERTS{alertstate="firing",severity!="critical"})
        eval_time: 60m
        exp_samples:
          - { labels: '{alertname="KontikiFindingWarning",severity="warning",part="new",member="n2"}', value: 1 }
          - { labels: '{alertname="KontikiFindingUnknown",severity="warning",part="connections",member="n3"}', value: 1 }
    alert_rule_test:
      - alertname: KontikiFindingUnknown
        eval_time: 60m
        exp_alerts:
          - exp_labels: { job: kontiki, severity: warning, member: n3, part: connections, cause: silent }
            exp_annotations:
              summary: n3 has the finding connections/silent
              description: '"kontiki status" shows the details and the remedy. See docs/reference/findings.md.'

  - name: a rolling restart with new flags fires nothing
    interval: 1m
    input_series:
      - { series: 'kontiki_finding{job="kontiki",instance="n1",member="n3",part="start",cause="changed",severity="unknown"}', values: 1x25 stale }
      - { series: 'kontiki_finding{job="kontiki",instance="n1",part="settings",cause="differ",severity="warning"}', values: 1x25 stale }
      - { series: 'kontiki_finding{job="kontiki",instance="n1",part="controllers",cause="no_standby",severity="warning"}', values: 1x25 stale }
      - { series: 'kontiki_finding{job="kontiki",instance="n1",member="n3",part="connections",cause="silent",severity="unknown"}', values: _x25 1 stale }
      - { series: 'kontiki_finding{job="kontiki",instance="n1",member="n3",part="raft",cause="no_quorum",severity="critical"}', values: _x25 1 stale }
    promql_expr_test:
      - { expr: 'count_over_time(ALERTS{alertstate="firing"}[1h])', eval_time: 40m, exp_samples: [] }

  - name: findings give way to the alerts that have their numbers
    interval: 1m
    input_series:
      - { series: 'kontiki_finding{job="kontiki",instance="n1",part="backup",cause="behind",severity="warning"}', values: 1x70 }
      - { series: 'kontiki_backup_lag_seconds{job="kontiki",instance="n1"}', values: 0x40 400x30 }
      - { series: 'kontiki_finding{job="kontiki",instance="n1",member="n1",part="disk",cause="short",severity="warning"}', values: 1x70 }
      - { series: 'kontiki_raft_disk_low{job="kontiki",instance="n1"}', values: 0x40 1x30 }
      - { series: 'kontiki_finding{job="kontiki",instance="n1",part="memory",cause="short",severity="warning"}', values: 1x70 }
      - { series: 'kontiki_memory_objects_bytes{job="kontiki",instance="n1"}', values: 80x70 }
      - { series: 'kontiki_memory_objects_budget_bytes{job="kontiki",instance="n1"}', values: 100x70 }
    promql_expr_test:
      - expr: count by (alertname, part) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples:
          - { labels: '{alertname="KontikiFindingWarning",part="backup"}', value: 1 }
          - { labels: '{alertname="KontikiFindingWarning",part="disk"}', value: 1 }
          - { labels: '{alertname="KontikiMemoryFillsUp"}', value: 1 }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 50m
        exp_samples:
          - { labels: '{alertname="KontikiBackupBehind"}', value: 1 }
          - { labels: '{alertname="KontikiDiskLow"}', value: 1 }
          - { labels: '{alertname="KontikiMemoryFillsUp"}', value: 1 }

  - name: damaged memory alerts after the restart, and a damaged disk without one
    interval: 1m
    input_series:
      - { series: 'kontiki_raft_state_damages_total{job="kontiki",instance="n2"}', values: 0x4 stale 0x60 }
      - { series: 'kontiki_finding{job="kontiki",instance="n1",member="n2",part="process",cause="failed",severity="warning"}', values: _x6 1x60 }
      - { series: 'kontiki_finding{job="kontiki",instance="n2",member="n2",part="process",cause="failed",severity="warning"}', values: _x6 1x60 }
      - { series: 'kontiki_raft_state_damages_total{job="kontiki",instance="n3"}', values: 0x10 1x60 }
    promql_expr_test:
      - expr: count by (alertname, member) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="KontikiStateDamaged",member="n2"}', value: 1 }
      - { expr: 'ALERTS{alertstate="firing",alertname!="KontikiStateDamaged"}', eval_time: 60m, exp_samples: [] }
    alert_rule_test:
      - alertname: KontikiStateDamaged
        eval_time: 20m
        exp_alerts:
          - exp_labels: { job: kontiki, severity: warning, member: n2 }
            exp_annotations:
              summary: n2 has stopped itself after a failure
              description: '"kontiki status" has the reason. If data was corrupt, replace the disk or RAM. See docs/reference/findings.md.'
          - exp_labels: { job: kontiki, severity: warning, instance: n3 }
            exp_annotations:
              summary: Stored data of n3 was corrupt
              description: 'The replica detected and repaired silent data corruption. Replace its disk or RAM.'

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

  - name: internal records are no reason to delete objects
    interval: 1m
    input_series:
      - { series: 'kontiki_memory_objects_bytes{job="kontiki",instance="n1"}', values: 110x10 }
      - { series: 'kontiki_memory_internal_records_bytes{job="kontiki",instance="n1"}', values: 60x10 }
      - { series: 'kontiki_memory_objects_budget_bytes{job="kontiki",instance="n1"}', values: 100x10 }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS)
        eval_time: 8m
        exp_samples: []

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
                Most of the growth is configmaps in the namespace ci, written by robot. Writes from the largest source
                of growth are rejected first. `kontiki usage` shows what uses the memory, and `kontiki status` names the
                replica. Delete objects, or restart the replica with a higher memory limit. See docs/operations/memory.md.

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

  - name: application problems raise one alert per cause, after their grace period
    interval: 1m
    input_series:
      - { series: 'kontiki_applications_problem{job="kontiki",instance="n1",cause="dns_down",severity="critical"}', values: 1x20 }
      - { series: 'kontiki_applications_problem{job="kontiki",instance="n2",cause="dns_down",severity="critical"}', values: 1x20 }
      - { series: 'kontiki_applications_problem{job="kontiki",instance="n1",cause="node_pressure",severity="warning"}', values: 5000x20 }
      - { series: 'kontiki_applications_problem{job="kontiki",instance="n1",cause="node_not_ready",severity="pending"}', values: 1x20 }
      - { series: 'kontiki_applications_problem{job="kontiki",instance="n1",cause="pods_crashing",severity="note"}', values: 1x20 }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing",alertname=~"KontikiApplications.*"}', eval_time: 4m, exp_samples: [] }
      - expr: count by (alertname, cause) (ALERTS{alertstate="firing",alertname=~"KontikiApplications.*"})
        eval_time: 16m
        exp_samples:
          - { labels: '{alertname="KontikiApplicationsBlocked",cause="dns_down"}', value: 1 }
          - { labels: '{alertname="KontikiApplicationsDegraded",cause="node_pressure"}', value: 1 }
