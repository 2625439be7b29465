# Each alert has an entry in docs/runbook.md, and a scenario in tests/deploy/test_alerts.py.
# What follows `or on (instance)` is for members before 0.7.0, which report only on `default`.
groups:
  - name: quorate
    rules:
      - alert: QuorateNoLeader
        expr: quorate_raft_has_leader == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} knows of no leader, so its clients cannot write"
      - alert: QuorateTenantNoLeader
        expr: quorate_shard_has_leader == 0 and on (instance) quorate_raft_has_leader == 1
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} knows of no leader of shard {{ $labels.shard }} of the tenant {{ $labels.tenant }}"
      - alert: QuorateMemberDown
        expr: up{job="quorate"} == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}"
      - alert: QuorateMemberUnreachable
        expr: quorate_raft_peer_healthy == 0 and ignoring (peer) quorate_raft_is_leader == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The leader {{ $labels.instance }} cannot reach member {{ $labels.peer }}"
      - alert: QuorateMemberLags
        expr: quorate_raft_peer_lag_entries > 1000
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Member {{ $labels.peer }} lacks {{ $value }} entries"
      - alert: QuorateLeaderChanges
        expr: increase(quorate_raft_leader_changes_total[15m]) > 5
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has seen more than 5 new leaders in 15 minutes"
      - alert: QuorateSlowDisk
        expr: rate(quorate_log_sync_seconds_sum[5m]) / rate(quorate_log_sync_seconds_count[5m]) > 0.05
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A sync of the log takes {{ $value | humanizeDuration }} on {{ $labels.instance }}"
      - alert: QuorateDiskFull
        expr: quorate_disk_full == 1
        labels: { severity: critical }
        annotations:
          summary: "The disk of {{ $labels.instance }} is full"
      - alert: QuorateDiskHangs
        expr: quorate_disk_hung_seconds > 0
        labels: { severity: critical }
        annotations:
          summary: "The disk of {{ $labels.instance }} hangs"
      - alert: QuorateMemoryNearLimit
        # Members before 0.6.0 report only maxmemory.
        expr: quorate_memory_counted_bytes / (quorate_memory_data_limit_bytes > 0 or quorate_memory_limit_bytes > 0) > 0.9
          unless increase(quorate_evicted_keys_total[1h]) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of the memory for its data"
      - alert: QuorateMemoryBeyondFloor
        expr: quorate_memory_beyond_floor_bytes > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} exceeds maxmemory, and eviction has stopped at its floor"
      - alert: QuorateProcessNearLimit
        expr: process_resident_memory_bytes / (quorate_memory_process_limit_bytes > 0) > 0.9
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The process of {{ $labels.instance }} takes {{ $value | humanizePercentage }} of its memory-limit"
      - alert: QuorateDataDiffers
        expr: increase(quorate_shard_check_differences_total[1h]) + increase(quorate_shard_checks_undecided_total[1h]) > 0
          or on (instance) increase(quorate_check_differences_total[1h]) + increase(quorate_checks_undecided_total[1h]) > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has found that members hold different data"
      - alert: QuorateWritesLost
        expr: quorate_lost_write_files > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} keeps acknowledged writes that the other members have lost"
      - alert: QuorateReplicaRepaired
        # A repair at the start can end before the first scrape.
        expr: >-
          increase(quorate_replica_repairs_total[1h]) > 0
          or (quorate_replica_repairs_total > 0 unless quorate_replica_repairs_total offset 1h)
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has repaired a damaged replica"
      - alert: QuorateDamagePersists
        expr: quorate_replicas_damaged > 0 or increase(quorate_replica_repairs_total[1d]) > 2.5
        for: 15m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} cannot repair a replica, or keeps finding damage"
      - alert: QuorateWitnessLogGrows
        expr: quorate_witness_log_bytes / quorate_witness_log_limit_bytes > 0.25 < 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The witness {{ $labels.instance }} keeps {{ $value | humanizePercentage }} of its limit of log for a copy of the tenant {{ $labels.tenant }}"
      - alert: QuorateWitnessLogFull
        expr: quorate_witness_log_bytes >= quorate_witness_log_limit_bytes
        labels: { severity: critical }
        annotations:
          summary: "Shard {{ $labels.shard }} of the tenant {{ $labels.tenant }} rejects writes, because the log of its witness {{ $labels.instance }} is full"
      - alert: QuorateReadReplicaMissing
        expr: max by (group, tenant, shard) (quorate_shard_read_replicas_missing) > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "Shard {{ $labels.shard }} of the tenant {{ $labels.tenant }} lacks {{ $value }} of its read replicas"
      - alert: QuorateCheckpointFails
        expr: increase(quorate_shard_checkpoint_failures_total[15m]) > 0
          or on (instance) increase(quorate_checkpoint_failures_total[15m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot write its checkpoint"
      - alert: QuorateBackupFails
        expr: increase(quorate_backup_failures_total[15m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot write a backup"
      - alert: QuorateBackupTooOld
        expr: time() - (quorate_backup_due_time_seconds > 0) > 1800
        labels: { severity: warning }
        annotations:
          summary: "the newest backup that {{ $labels.instance }} knows is 30 minutes older than backup-interval"
      - alert: QuorateArchiveGap
        expr: quorate_archive_gaps > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The archive of changes on {{ $labels.instance }} has a gap"
      - alert: QuorateArchiveNearLimit
        expr: quorate_archive_bytes / quorate_archive_limit_bytes > 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The archive of {{ $labels.tenant }} on {{ $labels.instance }} takes {{ $value | humanizePercentage }} of its limit"
      - alert: QuorateCommandPanicked
        expr: increase(quorate_shard_panics_total[1h]) > 0 or on (instance) increase(quorate_panics_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "A command has hit a bug on {{ $labels.instance }}"
      - alert: QuorateZoneRisk
        expr: quorate_zone_risk == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The loss of one zone would stop the cluster of {{ $labels.instance }}"
      - alert: QuorateClockOffset
        expr: max by (group, member) (abs(quorate_clock_skew_seconds)) > 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The clock of member {{ $labels.member }} is off by {{ $value | humanizeDuration }}"
      - alert: QuorateLinkStopped
        expr: (quorate_tenant_link_stopped == 1 or quorate_tenant_link_age_seconds > 60)
          or on (instance) (quorate_link_stopped == 1 or quorate_link_age_seconds > 60)
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The tenant {{ or $labels.tenant `default` }} of {{ $labels.instance }} receives nothing from its source"
      - alert: QuorateSiteUnreachable
        expr: max by (group, tenant, peer) (quorate_site_peer_connected) == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The tenant {{ $labels.tenant }} is not connected to its site {{ $labels.peer }}"
      - alert: QuorateSiteTombstones
        expr: max by (group, tenant) (quorate_site_tombstones) > 100000
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The tenant {{ $labels.tenant }} keeps {{ $value | humanize }} tombstones for its other sites"
      - alert: QuorateSiteRolledBack
        expr: max by (group, tenant) (quorate_site_rolled_back) == 1
        labels: { severity: critical }
        annotations:
          summary: "A site of the tenant {{ $labels.tenant }} was rolled back, so the sites have diverged"
      - alert: QuorateSiteClockSkew
        expr: max by (group, tenant, peer) (abs(quorate_site_peer_clock_skew_seconds)) > 3
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "The clock of the tenant {{ $labels.tenant }} differs from that of its site {{ $labels.peer }} by {{ $value | humanizeDuration }}"
      - alert: QuorateSiteRemoved
        expr: max by (group, tenant) (quorate_site_removed) == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The site of the tenant {{ $labels.tenant }} was removed, and rejects writes"
      - alert: QuorateTenantNearQuota
        expr: max by (group, tenant) (
          ((quorate_tenant_stored_bytes and quorate_tenant_enforced == 1) or quorate_tenant_data_bytes)
          / (quorate_tenant_quota_bytes > 0) and quorate_tenant_can_evict == 0) > 0.9
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The tenant {{ $labels.tenant }} uses {{ $value | humanizePercentage }} of its quota"
      - alert: QuorateTenantNearLocalLimit
        expr: (quorate_tenant_local_bytes / (quorate_tenant_local_limit_bytes > 0) and quorate_tenant_enforced == 1) > 0.7
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The tenant {{ $labels.tenant }} uses {{ $value | humanizePercentage }} of its local memory on {{ $labels.instance }}"
      - alert: QuorateIndexesNearLimit
        expr: max by (group, tenant) (
          quorate_tenant_index_bytes / (quorate_tenant_index_limit_bytes > 0) and quorate_tenant_index_can_evict == 0) > 0.9
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The search indexes of the tenant {{ $labels.tenant }} take {{ $value | humanizePercentage }} of their limit"
      - alert: QuorateIndexBehind
        expr: quorate_tenant_index_paused == 1 or max without (index) (quorate_index_lag_seconds) > 5
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A search index of the tenant {{ $labels.tenant }} does not keep up on {{ $labels.instance }}"
      - alert: QuorateEventsDropped
        expr: max by (group, tenant, db, stream) (increase(quorate_event_stream_dropped_total[10m])) > 0
        labels: { severity: warning }
        annotations:
          summary: "The event stream {{ $labels.stream }} of the tenant {{ $labels.tenant }} has dropped unacknowledged events"
      - alert: QuorateFlashRamTooSmall
        expr: max by (group, tenant) (quorate_tenant_flash_index_bytes / (quorate_tenant_flash_budget_bytes > 0)) > 0.75
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The index of the tenant {{ $labels.tenant }} takes {{ $value | humanizePercentage }} of its RAM"
      - alert: QuorateFlashFull
        expr: quorate_flash_failing == 1 or quorate_flash_counted_bytes / (quorate_flash_limit_bytes > 0) > 0.9
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The flash of {{ $labels.instance }} is nearly full, or fails"
      - alert: QuorateReshardingStuck
        expr: max by (group, tenant) (quorate_tenant_resharding_step_seconds) > 1800
        labels: { severity: warning }
        annotations:
          summary: "The resharding of the tenant {{ $labels.tenant }} has taken no step for {{ $value | humanizeDuration }}"
      - alert: QuoratePlacementStuck
        expr: max by (group, tenant, shard) (quorate_shard_placement_pending) == 1
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "A replica of shard {{ $labels.shard }} of the tenant {{ $labels.tenant }} has not finished moving in 30 minutes"
      # Like the member's log: two weeks before the end, but only in the last tenth of the certificate's life.
      - alert: QuorateCertificateExpires
        expr: (quorate_certificate_expiry_time_seconds > 0) - time()
          < clamp_max((quorate_certificate_expiry_time_seconds - quorate_certificate_start_time_seconds) / 10, 14 * 86400)
        labels: { severity: warning }
        annotations:
          summary: "The TLS certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
