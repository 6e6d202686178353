# Example Prometheus alert rules. They assume that all nodes are scraped in a job named `alluvium`.
# Clusters are distinguished by the label `namespace`. The tests are in alerts-test.yaml.
groups:
  - name: alluvium
    rules:
      # Only the leader reports replication. Aggregating keeps the alert active when it changes.
      - alert: AlluviumShardUnderReplicated
        expr: max by (namespace, shard) (alluvium_shard_under_replicated) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Shard {{ $labels.shard }} has too few healthy replicas.
          description: Run 'alluvium cluster status'. Do not stop another storage node.

      - alert: AlluviumMetadataUnderReplicated
        expr: max by (namespace) (alluvium_metadata_under_replicated) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A voter of the metadata group is unhealthy.
          description: Run 'alluvium cluster status'. Do not stop another storage node.

      - alert: AlluviumShardHasNoLeader
        expr: max by (namespace, shard) (alluvium_shard_leader) == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Shard {{ $labels.shard }} has no leader and cannot accept writes.
          description: Run 'alluvium cluster status', and start the missing storage nodes.

      # If all nodes of a shard are down, the shard has no metrics and only this rule applies.
      - alert: AlluviumNodeDown
        expr: up{job="alluvium"} == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.instance }} is down or still starting.
          description: Check the node's log.

      # The delay leaves time for the automatic rebuild to begin.
      - alert: AlluviumReplicaStopped
        expr: alluvium_shard_stopped == 1
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: The replica of shard {{ $labels.shard }} on {{ $labels.instance }} has stopped.
          description: Run 'alluvium cluster status', and see docs/guides/recover.md.

      - alert: AlluviumNodesDiverged
        expr: alluvium_diverged_nodes > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The data on {{ $labels.instance }} has diverged from that of another node.
          description: Run 'alluvium cluster status'. Keep all volumes until this is resolved.

      - alert: AlluviumObjectLost
        expr: alluvium_tier_lost_objects > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Objects that {{ $labels.instance }} needs are missing or corrupt.
          description: Run 'alluvium cluster status', which names them and the remedy.

      - alert: AlluviumObjectStoreConflict
        expr: alluvium_tier_conflict == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Another copy of the data of {{ $labels.instance }} has used its object store.
          description: Run 'alluvium cluster status', and see docs/guides/recover.md.

      - alert: AlluviumDiskFillingUp
        expr: predict_linear(alluvium_disk_free_bytes[6h], 24 * 3600) < 0
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: The disk of {{ $labels.instance }} will be full within a day.
          description: Expand the volume, add a storage node or shorten the retention.

      - alert: AlluviumDiskAlmostFull
        expr: alluvium_disk_free_bytes < 5 * 1024 ^ 3
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: The disk of {{ $labels.instance }} has {{ $value | humanize1024 }}B free.
          description: Expand the volume. A node with a full disk rejects writes.

      # This assumes daily backups. The metric is 0 until the first one, so a cluster whose backups
      # have never worked is reported too.
      - alert: AlluviumBackupMissing
        expr: time() - max by (namespace) (alluvium_backup_last_success_timestamp_seconds) > 36 * 3600
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: There is no complete backup from the last 36 hours.
          description: Check the events and the log of the backup job, and query system.backups.
