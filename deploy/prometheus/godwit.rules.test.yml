# promtool test rules deploy/prometheus/godwit.rules.test.yml
rule_files: [godwit.rules.yml]
evaluation_interval: 1m
tests:
  - name: a cluster in which all is well raises no alert
    interval: 1m
    input_series:
      - {series: 'up{job="godwit", instance="alpha"}', values: '1x60'}
      - {series: 'godwit_raft_has_quorum{instance="alpha"}', values: '1x60'}
      - {series: 'godwit_raft_voters{instance="alpha"}', values: '3x60'}
      - {series: 'godwit_raft_voters_unreachable{instance="alpha"}', values: '0x60'}
      - {series: 'godwit_nodes{instance="alpha", state="ready"}', values: '3x60'}
      - {series: 'godwit_nodes{instance="alpha", state="lost"}', values: '0x60'}
      - {series: 'godwit_lease_remaining_seconds{instance="alpha"}', values: '9x60'}
      - {series: 'godwit_lease_late_renewals_total{instance="alpha"}', values: '4x60'}
      - {series: 'godwit_store_failed{instance="alpha"}', values: '0x60'}
      - {series: 'godwit_data_dir_free_bytes{instance="alpha"}', values: '50e9x60'}
      - {series: 'godwit_data_dir_capacity_bytes{instance="alpha"}', values: '900e9x60'}
      - {series: 'godwit_pool_free_bytes{instance="alpha", pool="default"}', values: '500e9x60'}
      - {series: 'godwit_pool_capacity_bytes{instance="alpha", pool="default"}', values: '900e9x60'}
      - {series: 'godwit_node_loss_unplaced_guests{instance="alpha"}', values: '0x60'}
      - {series: 'godwit_guests_not_running{instance="alpha"}', values: '0x60'}
      - {series: 'godwit_guest_stalled{instance="alpha", guest="db", reason="no-space"}', values: '0x60'}
      - {series: 'godwit_guest_stalled{instance="alpha", guest="db", reason="post-copy"}', values: '0x60'}
      - {series: 'godwit_migrations_ended_total{instance="alpha", result="completed"}', values: '0+1x60'}
      - {series: 'godwit_migrations_ended_total{instance="alpha", result="failed"}', values: '3x60'}
      - {series: 'godwit_migration_data_remaining_bytes{instance="alpha", guest="web"}', values: '1e9x60'}
      - {series: 'godwit_migration_dirty_bytes_per_second{instance="alpha", guest="web"}', values: '1e6x60'}
      - {series: 'godwit_migration_transfer_bytes_per_second{instance="alpha", guest="web"}', values: '1e8x60'}
      - {series: 'godwit_clock_timestamp_seconds{instance="alpha"}', values: '0+60x60'}
      - {series: 'godwit_client_certificate_expiration_timestamp_seconds{instance="alpha", client="eve"}', values: '9e9x60'}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 50m, exp_samples: []}

  - name: each trouble raises its alert
    interval: 1m
    input_series:
      - {series: 'up{job="godwit", instance="bravo"}', values: '0x60'}
      - {series: 'godwit_raft_has_quorum{instance="alpha"}', values: '1x60'}
      # The leader of three voters, one of which is silent.
      - {series: 'godwit_raft_voters{instance="alpha"}', values: '3x60'}
      - {series: 'godwit_raft_voters_unreachable{instance="alpha"}', values: '1x60'}
      - {series: 'godwit_nodes{instance="alpha", state="ready"}', values: '2x60'}
      - {series: 'godwit_nodes{instance="alpha", state="lost"}', values: '1x60'}
      - {series: 'godwit_lease_remaining_seconds{instance="alpha"}', values: '0x60'}
      - {series: 'godwit_lease_late_renewals_total{instance="alpha"}', values: '0+1x60'}
      - {series: 'godwit_store_failed{instance="alpha"}', values: '1x60'}
      - {series: 'godwit_data_dir_free_bytes{instance="alpha"}', values: '5e9x60'}
      - {series: 'godwit_data_dir_capacity_bytes{instance="alpha"}', values: '900e9x60'}
      - {series: 'godwit_pool_free_bytes{instance="alpha", pool="default"}', values: '45e9x60'}
      - {series: 'godwit_pool_capacity_bytes{instance="alpha", pool="default"}', values: '900e9x60'}
      - {series: 'godwit_node_loss_unplaced_guests{instance="alpha"}', values: '2x60'}
      - {series: 'godwit_guests_not_running{instance="alpha"}', values: '4x60'}
      - {series: 'godwit_guest_stalled{instance="alpha", guest="db", reason="no-space"}', values: '1x60'}
      - {series: 'godwit_guest_stalled{instance="alpha", guest="cache", reason="post-copy"}', values: '1x60'}
      - {series: 'godwit_migrations_ended_total{instance="alpha", result="failed"}', values: '3x40 4x20'}
      - {series: 'godwit_migration_data_remaining_bytes{instance="alpha", guest="web"}', values: '1e9x60'}
      - {series: 'godwit_migration_dirty_bytes_per_second{instance="alpha", guest="web"}', values: '2e8x60'}
      - {series: 'godwit_migration_transfer_bytes_per_second{instance="alpha", guest="web"}', values: '1e8x60'}
      - {series: 'godwit_clock_timestamp_seconds{instance="alpha"}', values: '0+60x60'}
      - {series: 'godwit_clock_timestamp_seconds{instance="bravo"}', values: '0+60x60'}
      - {series: 'godwit_clock_timestamp_seconds{instance="charlie"}', values: '100+60x60'}
    promql_expr_test:
      - expr: count by (alertname, severity, instance, pool, guest) (ALERTS{alertstate="firing"})
        eval_time: 50m
        exp_samples:
          - {labels: '{alertname="GodwitQuorumAtRisk", severity="critical"}', value: 1}
          - {labels: '{alertname="GodwitNodeUnreachable", severity="warning", instance="bravo"}', value: 1}
          - {labels: '{alertname="GodwitNodeLost", severity="critical"}', value: 1}
          - {labels: '{alertname="GodwitNodeWithoutLease", severity="critical", instance="alpha"}', value: 1}
          - {labels: '{alertname="GodwitLeaseLate", severity="warning", instance="alpha"}', value: 1}
          - {labels: '{alertname="GodwitStoreFailed", severity="critical", instance="alpha"}', value: 1}
          - {labels: '{alertname="GodwitDataDirNearlyFull", severity="warning", instance="alpha"}', value: 1}
          - {labels: '{alertname="GodwitPoolNearlyFull", severity="warning", instance="alpha", pool="default"}', value: 1}
          - {labels: '{alertname="GodwitGuestOutOfSpace", severity="critical", instance="alpha", guest="db"}', value: 1}
          - {labels: '{alertname="GodwitPostCopyStalled", severity="critical", instance="alpha", guest="cache"}', value: 1}
          - {labels: '{alertname="GodwitNoRoomForNodeLoss", severity="warning"}', value: 1}
          - {labels: '{alertname="GodwitGuestsNotRunning", severity="critical"}', value: 1}
          - {labels: '{alertname="GodwitMoveFailed", severity="warning"}', value: 1}
          - {labels: '{alertname="GodwitMoveDoesNotConverge", severity="warning", instance="alpha", guest="web"}', value: 1}
          - {labels: '{alertname="GodwitClockOff", severity="warning", instance="charlie"}', value: 1}

  - name: without a quorum nothing else that nodes know of the cluster counts
    interval: 1m
    input_series:
      - {series: 'godwit_raft_has_quorum{instance="alpha", cluster="east"}', values: '0x20'}
      - {series: 'godwit_raft_has_quorum{instance="delta", cluster="west"}', values: '1x20'}
      - {series: 'godwit_guests_not_running{instance="alpha", cluster="east"}', values: '4x20'}
      - {series: 'godwit_nodes{instance="alpha", cluster="east", state="lost"}', values: '1x20'}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 15m
        exp_samples:
          - {labels: 'ALERTS{alertname="GodwitQuorumLost", alertstate="firing", cluster="east", severity="critical"}', value: 1}

  - name: a certificate that ends in a week is told after a day, and one that is made for a day is not
    interval: 1m
    input_series:
      - {series: 'godwit_client_certificate_expiration_timestamp_seconds{instance="alpha", client="eve"}', values: '604800x2000'}
      - {series: 'godwit_client_certificate_expiration_timestamp_seconds{instance="alpha", client="ci"}', values: '86400x1400'}
    promql_expr_test:
      - expr: count by (client) (ALERTS{alertstate="firing"})
        eval_time: 30h
        exp_samples:
          - {labels: '{client="eve"}', value: 1}

  - name: lasting problems with replicas raise alerts, but a short repair and a node without a quorum do not
    interval: 1m
    input_series:
      - {series: 'godwit_raft_has_quorum{instance="alpha", cluster="east"}', values: '1x400'}
      - {series: 'godwit_volumes{instance="alpha", cluster="east", state="unavailable"}', values: '1x400'}
      - {series: 'godwit_volumes{instance="alpha", cluster="east", state="degraded"}', values: '1x400'}
      - {series: 'godwit_volumes{instance="alpha", cluster="east", state="resyncing"}', values: '1x400'}
      - {series: 'godwit_volumes_repaired{instance="alpha", cluster="east"}', values: '1x400'}
      - {series: 'godwit_volumes_damaged{instance="alpha", cluster="east"}', values: '1x400'}
      - {series: 'godwit_volumes_conflicting{instance="alpha", cluster="east"}', values: '1x400'}
      - {series: 'godwit_guests_without_standby{instance="alpha", cluster="east"}', values: '1x400'}
      - {series: 'godwit_guests_without_standby{instance="delta", cluster="west"}', values: '0x380 1x20'}
      - {series: 'godwit_guests_unprotected{instance="alpha", cluster="east"}', values: '1x400'}
      - {series: 'godwit_raft_has_quorum{instance="delta", cluster="west"}', values: '1x400'}
      - {series: 'godwit_volumes{instance="delta", cluster="west", state="in-sync"}', values: '9x400'}
      - {series: 'godwit_volumes{instance="delta", cluster="west", state="degraded"}', values: '0x380 1x20'}
      - {series: 'godwit_volumes{instance="delta", cluster="west", state="resyncing"}', values: '0x300 1x100'}
      - {series: 'godwit_raft_has_quorum{instance="echo", cluster="west"}', values: '0x400'}
      - {series: 'godwit_volumes{instance="echo", cluster="west", state="unavailable"}', values: '1x400'}
    promql_expr_test:
      - expr: count by (alertname, severity, cluster) (ALERTS{alertstate="firing"})
        eval_time: 390m
        exp_samples:
          - {labels: '{alertname="GodwitVolumesUnavailable", severity="critical", cluster="east"}', value: 1}
          - {labels: '{alertname="GodwitVolumesDegraded", severity="warning", cluster="east"}', value: 1}
          - {labels: '{alertname="GodwitResyncSlow", severity="warning", cluster="east"}', value: 1}
          - {labels: '{alertname="GodwitScrubRepaired", severity="warning", cluster="east"}', value: 1}
          - {labels: '{alertname="GodwitVolumeDamaged", severity="critical", cluster="east"}', value: 1}
          - {labels: '{alertname="GodwitScrubConflict", severity="critical", cluster="east"}', value: 1}
          - {labels: '{alertname="GodwitStandbyNotArmed", severity="warning", cluster="east"}', value: 1}
          - {labels: '{alertname="GodwitGuestsUnprotected", severity="warning", cluster="east"}', value: 1}

  - name: failed and missed backups raise alerts, but the old state of a node without a quorum does not
    interval: 1m
    input_series:
      - {series: 'godwit_raft_has_quorum{instance="alpha", cluster="east"}', values: '1x5'}
      - {series: 'godwit_backup_failed{instance="alpha", cluster="east", guest="web"}', values: '1x5'}
      - {series: 'godwit_backup_target_overdue{instance="alpha", cluster="east", guest="web", target="near"}', values: '0x5'}
      - {series: 'godwit_backup_target_overdue{instance="alpha", cluster="east", guest="web", target="far"}', values: '1x5'}
      - {series: 'godwit_backup_target_overdue{instance="echo", cluster="west", guest="web", target="far"}', values: '1x5'}
      - {series: 'godwit_backup_schedule_overdue{instance="alpha", cluster="east", schedule="nightly"}', values: '1x5'}
      - {series: 'godwit_backup_maintenance_failed{instance="alpha", cluster="east", name="verify-offsite"}', values: '1x5'}
      - {series: 'godwit_raft_has_quorum{instance="delta", cluster="west"}', values: '1x5'}
      - {series: 'godwit_backup_schedule_overdue{instance="delta", cluster="west", schedule="nightly"}', values: '0x5'}
      - {series: 'godwit_raft_has_quorum{instance="echo", cluster="west"}', values: '0x5'}
      - {series: 'godwit_backup_failed{instance="echo", cluster="west", guest="db"}', values: '1x5'}
      - {series: 'godwit_backup_schedule_overdue{instance="echo", cluster="west", schedule="nightly"}', values: '1x5'}
    promql_expr_test:
      - expr: count by (alertname, cluster) (ALERTS{alertstate="firing", alertname=~"GodwitBackup.*"})
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="GodwitBackupFailed", cluster="east"}', value: 1}
          - {labels: '{alertname="GodwitBackupTooOld", cluster="east"}', value: 1}
          - {labels: '{alertname="GodwitBackupMissed", cluster="east"}', value: 1}
          - {labels: '{alertname="GodwitBackupMaintenanceFailed", cluster="east"}', value: 1}
