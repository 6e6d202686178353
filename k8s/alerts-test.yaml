# Unit tests of alerts.yaml: promtool test rules k8s/alerts-test.yaml
# Series have one sample per minute. Each check lists all alerts that fire at that time.
rule_files:
  - alerts.yaml
tests:
  - name: a short restart fires no alert
    interval: 1m
    input_series:
      - series: up{job="alluvium", instance="a"}
        values: 1 0 0 0 1x6
      - series: alluvium_shard_leader{instance="b", shard="0"}
        values: 0 0 1x8
      - series: alluvium_shard_leader{instance="c", shard="0"}
        values: 1 0x9
      - series: alluvium_shard_under_replicated{instance="b", shard="0"}
        values: _ _ 1 1 0x6
      - series: alluvium_metadata_under_replicated{instance="b"}
        values: 0 1 1 1 0x6
      - series: alluvium_shard_stopped{instance="b", shard="1"}
        values: 0 1 0x8
      - series: alluvium_diverged_nodes{instance="b"}
        values: 0x10
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing"}[10m])
        eval_time: 10m
        exp_samples: []

  - name: under-replication fires across a change of leader
    interval: 1m
    input_series:
      - series: alluvium_shard_under_replicated{instance="a", shard="0"}
        values: 1 1 1 stale
      - series: alluvium_shard_under_replicated{instance="b", shard="0"}
        values: _ _ _ 1 1 1
      - series: alluvium_metadata_under_replicated{instance="a"}
        values: 1 1 1 stale
      - series: alluvium_metadata_under_replicated{instance="b"}
        values: _ _ _ 1 1 1
    promql_expr_test:
      - expr: &firing sum without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - { labels: '{alertname="AlluviumShardUnderReplicated", shard="0"}', value: 1 }
          - { labels: '{alertname="AlluviumMetadataUnderReplicated"}', value: 1 }

  - name: a leader in another cluster does not hide a missing one
    interval: 1m
    input_series:
      - series: alluvium_shard_leader{namespace="x", instance="a", shard="0"}
        values: 0x2
      - series: alluvium_shard_leader{namespace="x", instance="a", shard="1"}
        values: 1x2
      - series: alluvium_shard_leader{namespace="y", instance="b", shard="0"}
        values: 1x2
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - { labels: '{alertname="AlluviumShardHasNoLeader", namespace="x", shard="0"}', value: 1 }

  - name: node problems name the node
    interval: 1m
    input_series:
      - series: up{job="alluvium", instance="a"}
        values: 0x5
      - series: up{job="other", instance="d"}
        values: 0x5
      - series: alluvium_shard_stopped{instance="b", shard="0"}
        values: 1x5
      - series: alluvium_diverged_nodes{instance="c"}
        values: 2x5
      - series: alluvium_tier_lost_objects{instance="c"}
        values: 3x5
      - series: alluvium_tier_conflict{instance="c"}
        values: 1x5
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - { labels: '{alertname="AlluviumNodeDown", job="alluvium", instance="a"}', value: 1 }
          - { labels: '{alertname="AlluviumReplicaStopped", instance="b", shard="0"}', value: 1 }
          - { labels: '{alertname="AlluviumNodesDiverged", instance="c"}', value: 1 }
          - { labels: '{alertname="AlluviumObjectLost", instance="c"}', value: 1 }
          - { labels: '{alertname="AlluviumObjectStoreConflict", instance="c"}', value: 1 }

  - name: disk alerts cover fast growth and low space, but not slow growth
    interval: 1m
    input_series:
      - series: alluvium_disk_free_bytes{instance="fast"}
        values: 50000000000-100000000x120
      - series: alluvium_disk_free_bytes{instance="slow"}
        values: 50000000000-10000000x120
      - series: alluvium_disk_free_bytes{instance="low"}
        values: 4000000000x120
    promql_expr_test:
      - expr: *firing
        eval_time: 2h
        exp_samples:
          - { labels: '{alertname="AlluviumDiskFillingUp", instance="fast"}', value: 1 }
          - { labels: '{alertname="AlluviumDiskAlmostFull", instance="low"}', value: 1 }

  - name: a stale backup and no backup fire, but a node with old metadata does not
    interval: 1m
    input_series:
      - series: alluvium_backup_last_success_timestamp_seconds{namespace="never", instance="a"}
        values: 0x2400
      - series: alluvium_backup_last_success_timestamp_seconds{namespace="stale", instance="b"}
        values: 60x2400
      - series: alluvium_backup_last_success_timestamp_seconds{namespace="daily", instance="c"}
        values: 60x1440 86460x960
      - series: alluvium_backup_last_success_timestamp_seconds{namespace="daily", instance="d"}
        values: 60x2400
    promql_expr_test:
      - expr: *firing
        eval_time: 38h
        exp_samples:
          - { labels: '{alertname="AlluviumBackupMissing", namespace="never"}', value: 1 }
          - { labels: '{alertname="AlluviumBackupMissing", namespace="stale"}', value: 1 }
