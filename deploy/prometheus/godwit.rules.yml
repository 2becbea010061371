# Prometheus alerts for Godwit clusters; see docs/guide/monitoring.md.
# Targets may have a `cluster` label; without it, all nodes count as one cluster. A node's view of the cluster is used only
# while it has a quorum, because it may be stale otherwise.
groups:
  - name: godwit
    rules:
      - alert: GodwitQuorumLost
        expr: max by (cluster) (godwit_raft_has_quorum) == 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: The cluster has lost its quorum.
          description: The cluster accepts no changes, and VMs do not fail over. Start the voters, or fix the network between them; `godwit cluster status` lists them.

      - alert: GodwitQuorumAtRisk
        expr: |
          max by (cluster) (
              godwit_raft_voters_unreachable > 0
            and
              (godwit_raft_voters - godwit_raft_voters_unreachable - 1) * 2 <= godwit_raft_voters
          )
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The cluster loses its quorum if one more voter fails.
          description: '{{ $value }} voters are unreachable from the leader. `godwit cluster status` names them. Start them, or remove a permanently lost node with `godwit node remove --force`.'

      - alert: GodwitNodeUnreachable
        expr: up{job=~"godwit.*"} == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: Prometheus cannot reach {{ $labels.instance }}.
          description: The host, its daemon or the network is down. Check `systemctl status godwit` on the host.

      - alert: GodwitNodeLost
        expr: max by (cluster) (godwit_nodes{state="lost"} and ignoring (state) godwit_raft_has_quorum == 1) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: '{{ $value }} nodes are lost.'
          description: Their leases have expired. VMs with `--failover restart` restart on other nodes; the others wait. `godwit node list` names the nodes.

      - alert: GodwitNodeWithoutLease
        expr: godwit_lease_remaining_seconds == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Node {{ $labels.instance }} is running without a lease.
          description: It starts no VMs, and its HA VMs are paused. Check its connection to the leader, and `journalctl -u godwit` on the host.

      - alert: GodwitLeaseLate
        expr: increase(godwit_lease_late_renewals_total[10m]) > 2
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.instance }} is renewing its lease late.
          description: If the lease expires, its HA VMs fail over. The cause is a stall of the network, the host or a voter's disk. `godwit cluster settings --leases default` allows more time than fast leases.

      - alert: GodwitStoreFailed
        expr: godwit_store_failed == 1
        labels:
          severity: critical
        annotations:
          summary: Node {{ $labels.instance }} cannot write its copy of the cluster state.
          description: It does not vote until its data directory is writable again; its VMs keep running. Usually the disk is full.

      - alert: GodwitDataDirNearlyFull
        expr: godwit_data_dir_free_bytes < 10e9 and godwit_data_dir_free_bytes / godwit_data_dir_capacity_bytes < 0.1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The data directory of node {{ $labels.instance }} is nearly full.
          description: '{{ $value | humanize1024 }}B are free. A node with a full disk does not vote.'

      - alert: GodwitPoolNearlyFull
        expr: godwit_pool_free_bytes / godwit_pool_capacity_bytes < 0.1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Pool {{ $labels.pool }} is nearly full on node {{ $labels.instance }}.
          description: '{{ $value | humanizePercentage }} is free. When it is full, VMs that write to it are paused.'

      - alert: GodwitGuestOutOfSpace
        expr: godwit_guest_stalled{reason="no-space"} == 1
        labels:
          severity: critical
        annotations:
          summary: VM {{ $labels.guest }} is paused because its pool on node {{ $labels.instance }} is full.
          description: Free space in the pool or migrate the VM; it resumes automatically. `godwit vm show {{ $labels.guest }}` names the pool.

      - alert: GodwitPostCopyStalled
        expr: godwit_guest_stalled{reason="post-copy"} == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: VM {{ $labels.guest }} is waiting for memory from its migration source.
          description: Restore the link to the source node, which `godwit vm show {{ $labels.guest }}` names. If that node is gone for good, `godwit node remove --force` restarts the VM.

      - alert: GodwitNoRoomForNodeLoss
        expr: |
          max by (cluster) (godwit_node_loss_unplaced_guests and godwit_raft_has_quorum == 1) > 0
            and max by (cluster) (godwit_nodes{state="ready"}) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: '{{ $value }} VMs lack failover capacity (N+1).'
          description: '`godwit cluster status` names the node and the missing resources. Add a node, or stop or shrink VMs.'

      - alert: GodwitGuestsNotRunning
        expr: max by (cluster) (godwit_guests_not_running and godwit_raft_has_quorum == 1) > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: '{{ $value }} VMs should be running but are not.'
          description: '`godwit vm list` names them, and `godwit vm show` gives the reason for each.'

      - alert: GodwitVolumesUnavailable
        expr: max by (cluster) (godwit_volumes{state="unavailable"} and ignoring (state) godwit_raft_has_quorum == 1) > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: '{{ $value }} volumes have no usable in-sync replica.'
          description: 'Their VMs cannot start. `godwit volume show` names the nodes to bring back. As a last resort, `godwit volume recover` uses a stale replica.'

      - alert: GodwitVolumesDegraded
        expr: max by (cluster) (godwit_volumes{state="degraded"} and ignoring (state) godwit_raft_has_quorum == 1) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: '{{ $value }} volumes have too few replicas in sync, and are not being repaired.'
          description: '`godwit volume list` names them, and `godwit volume show` gives the reason. Start the missing node, free space, or add a node.'

      - alert: GodwitResyncSlow
        expr: max by (cluster) (sum without (state) (godwit_volumes{state=~"resyncing|degraded"}) and godwit_raft_has_quorum == 1) > 0
        for: 6h
        labels:
          severity: warning
        annotations:
          summary: '{{ $value }} volumes are still not in sync after six hours.'
          description: '`godwit volume show` has the progress and any errors. Check the network and the disks, or raise `godwit cluster settings --resync-rate`.'

      - alert: GodwitScrubRepaired
        expr: max by (cluster) (godwit_volumes_repaired and godwit_raft_has_quorum == 1) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: '{{ $value }} volumes had replicas that differed in their last scrub.'
          description: 'They were repaired from an intact replica. `godwit volume list -o json` has `scrub_repaired_bytes` for each volume. Check the disks and the data; a clean `godwit volume scrub` clears this alert.'

      - alert: GodwitScrubConflict
        expr: max by (cluster) (godwit_volumes_conflicting and godwit_raft_has_quorum == 1) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: '{{ $value }} volumes have replicas that differ, and a VM may be reading the damaged one.'
          description: '`godwit volume list` marks them. Find the damaged replica, remove it with `godwit volume discard-replica`, and run `godwit volume scrub` again.'

      - alert: GodwitVolumeDamaged
        expr: max by (cluster) (godwit_volumes_damaged and godwit_raft_has_quorum == 1) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: '{{ $value }} volumes have damaged data, and no replica has an intact copy.'
          description: '`godwit volume list` marks them, and `godwit volume show` has the offset. Check the disk, restore the data from a backup, and run `godwit volume clear-damage`.'

      - alert: GodwitGuestsUnprotected
        expr: max by (cluster) (godwit_guests_unprotected and godwit_raft_has_quorum == 1) > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: '{{ $value }} HA VMs would not survive the loss of their node.'
          description: '`godwit cluster status` names them, and `godwit vm show` gives the reason for each.'

      - alert: GodwitStandbyNotArmed
        expr: max by (cluster) (godwit_guests_without_standby and godwit_raft_has_quorum == 1) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: '{{ $value }} VMs lack an armed standby, and would lose their memory with their node.'
          description: '`godwit vm list` marks them, and `godwit vm show` gives the reason for each.'

      - alert: GodwitMoveFailed
        expr: max by (cluster) (increase(godwit_migrations_ended_total{result="failed"}[30m])) > 0
        labels:
          severity: warning
        annotations:
          summary: A migration failed.
          description: '`godwit migration list` gives the reason, and `godwit vm list` shows where the VM is.'

      - alert: GodwitMoveDoesNotConverge
        expr: godwit_migration_data_remaining_bytes > 0 and godwit_migration_dirty_bytes_per_second >= godwit_migration_transfer_bytes_per_second
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: VM {{ $labels.guest }} dirties memory faster than its migration can transfer it.
          description: Migrate it under less load, with `--mode post-copy`, or over a faster network.

      - alert: GodwitBackupFailed
        expr: max by (cluster, guest) (godwit_backup_failed and on (cluster, instance) godwit_raft_has_quorum == 1) > 0
        labels:
          severity: warning
        annotations:
          summary: The last backup of VM {{ $labels.guest }} failed or was skipped.
          description: '`godwit vm list --backups` gives the reason. `godwit backup create {{ $labels.guest }}` tries again.'

      - alert: GodwitBackupTooOld
        # The highest value, because a leader whose clock is behind sees nothing wrong.
        expr: max by (cluster, guest, target) (godwit_backup_target_overdue and on (cluster, instance) godwit_raft_has_quorum == 1) > 0
        labels:
          severity: warning
        annotations:
          summary: VM {{ $labels.guest }} has no recent backup in target {{ $labels.target }}.
          description: Check `godwit vm list --backups`, `godwit job list` and the clocks of the nodes.

      - alert: GodwitBackupMissed
        # The lowest value, because a node without a quorum does not learn of runs.
        expr: min by (cluster, schedule) (godwit_backup_schedule_overdue) > 0
        labels:
          severity: warning
        annotations:
          summary: Backup schedule {{ $labels.schedule }} has missed its run.
          description: Check `godwit cluster status`, and that every node has the schedule's time zone.

      - alert: GodwitBackupMaintenanceFailed
        expr: max by (cluster, name) (godwit_backup_maintenance_failed and on (cluster, instance) godwit_raft_has_quorum == 1) > 0
        labels:
          severity: warning
        annotations:
          summary: Job {{ $labels.name }} failed, so backups may be damaged.
          description: '`godwit job show {{ $labels.name }}` gives the reason.'

      - alert: GodwitClockOff
        expr: |
          abs(
              (godwit_clock_timestamp_seconds - timestamp(godwit_clock_timestamp_seconds))
            - on (cluster) group_left ()
              quantile by (cluster) (0.5, godwit_clock_timestamp_seconds - timestamp(godwit_clock_timestamp_seconds))
          ) > 10
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The clock of node {{ $labels.instance }} is off by {{ $value | humanizeDuration }}.
          description: It may reject valid tokens and certificates. Check its time synchronization with `timedatectl` or `chronyc tracking`.

      - alert: GodwitClientCertificateEnds
        expr: max by (cluster, client) (godwit_client_certificate_expiration_timestamp_seconds) - time() < 7 * 86400
        # Certificates that are valid for a day or less expire before the alert fires.
        for: 1d
        labels:
          severity: warning
        annotations:
          summary: The certificate of API client {{ $labels.client }} expires in {{ $value | humanizeDuration }}.
          description: Issue a new one with `godwit cluster client {{ $labels.client }}`.
