# Alerts about Godwit clusters. docs/guide/monitoring.md says how to use this file.
# Targets may have a label `cluster`; without it, all nodes count as one cluster. What a node knows of the cluster is used
# only while it has a quorum, since it may be old otherwise.
groups:
  - name: godwit
    rules:
      - alert: GodwitQuorumLost
        expr: max by (cluster) (godwit_raft_has_quorum) == 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: No node of the cluster reaches a majority of the voters.
          description: Nothing can be changed, and guests are not restarted on other nodes. Start the voters, or mend the network between them; `godwit cluster status` lists them.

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
          description: '{{ $value }} voters do not answer the leader. `godwit cluster status` names them. Start them, or remove a node that is lost for good with `godwit node remove --force`.'

      - alert: GodwitNodeUnreachable
        expr: up{job=~"godwit.*"} == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: Prometheus does not reach {{ $labels.instance }}.
          description: The host, its daemon or the network between is down. On the host, `systemctl status godwit` tells more.

      - alert: GodwitNodeLost
        expr: max by (cluster) (godwit_nodes{state="lost"} and ignoring (state) godwit_raft_has_quorum == 1) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: '{{ $value }} nodes of the cluster are lost.'
          description: Their leases have ended. Guests with `--failover restart` are started on other nodes, the others wait. `godwit node list` names the nodes.

      - alert: GodwitNodeWithoutLease
        expr: godwit_lease_remaining_seconds == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Node {{ $labels.instance }} runs and has no lease.
          description: It starts no guests, and those that other nodes may start are paused. Look at its network to the leader, and at `journalctl -u godwit` there.

      - alert: GodwitLeaseLate
        expr: increase(godwit_lease_late_renewals_total[10m]) > 2
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.instance }} renews its lease late.
          description: If a renewal misses the end of the lease, other nodes start its guests. The network, the host or a voter's disk stalls. `godwit cluster settings --leases default` gives more time than fast leases.

      - alert: GodwitStoreFailed
        expr: godwit_store_failed == 1
        labels:
          severity: critical
        annotations:
          summary: Node {{ $labels.instance }} cannot write its copy of the cluster's state.
          description: It does not vote until its data directory can be written again. Mostly the disk is full; its guests run on.

      - alert: GodwitDataDirNearlyFull
        expr: godwit_data_dir_free_bytes < 10e9 and godwit_data_dir_free_bytes / godwit_data_dir_capacity_bytes < 0.1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The disk with the data directory of node {{ $labels.instance }} is nearly full.
          description: '{{ $value | humanize1024 }}B are free. When the disk is full, the node does not vote.'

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
          summary: VM {{ $labels.guest }} waits for memory from the source of its migration.
          description: Restore the link to the source node, which `godwit vm show {{ $labels.guest }}` names. If that node is gone for good, `godwit node remove --force` restarts the VM.

      - alert: GodwitNoRoomForNodeLoss
        expr: |
          max by (cluster) (godwit_node_loss_unplaced_guests and godwit_raft_has_quorum == 1) > 0
            and max by (cluster) (godwit_nodes{state="ready"}) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: '{{ $value }} guests would find no place if a node died.'
          description: '`godwit cluster status` names the node and what is missing. Add a node, or stop or shrink guests.'

      - alert: GodwitGuestsNotRunning
        expr: max by (cluster) (godwit_guests_not_running and godwit_raft_has_quorum == 1) > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: '{{ $value }} guests are to run and do not.'
          description: '`godwit vm list` names them, and `godwit vm show` has the reason for each.'

      - alert: GodwitMoveFailed
        expr: max by (cluster) (increase(godwit_migrations_ended_total{result="failed"}[30m])) > 0
        labels:
          severity: warning
        annotations:
          summary: A guest could not be moved.
          description: It runs on where it was. `godwit migration list` has the reason.

      - alert: GodwitMoveDoesNotConverge
        expr: godwit_migration_data_remaining_bytes > 0 and godwit_migration_dirty_bytes_per_second >= godwit_migration_transfer_bytes_per_second
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Guest {{ $labels.guest }} writes its memory faster than it can be moved.
          description: Move it when it has less to do, with `--mode post-copy`, or over a faster network.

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
          summary: The clock of node {{ $labels.instance }} is {{ $value | humanizeDuration }} off.
          description: Tokens and certificates may be refused there. Look at its time synchronisation, with `timedatectl` or `chronyc tracking`.

      - alert: GodwitClientCertificateEnds
        expr: max by (cluster, client) (godwit_client_certificate_expiration_timestamp_seconds) - time() < 7 * 86400
        # Certificates that are made for a day or less end before this time.
        for: 1d
        labels:
          severity: warning
        annotations:
          summary: The certificate of API client {{ $labels.client }} ends in {{ $value | humanizeDuration }}.
          description: Make a new one with `godwit cluster client {{ $labels.client }}`.
