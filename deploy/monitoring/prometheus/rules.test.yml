# promtool test rules rules.test.yml
#
# Series have one sample a minute. A check without `exp_alerts` expects that the alert does not fire.
rule_files: [rules.yml]
evaluation_interval: 30s

tests:
  - name: the source is one node, with one leader, none or two
    interval: 1m
    input_series:
      - { series: 'quorate_leading{instance="a"}', values: 1 0 1 }
      - { series: 'quorate_leading{instance="b"}', values: 0 0 1 }
      - { series: 'quorate_applied_index{instance="a"}', values: 10 20 30 }
      - { series: 'quorate_applied_index{instance="b"}', values: 11 21 31 }
      - { series: 'quorate_queue_paused{instance="a", queue="jobs"}', values: 0x2 }
      - { series: 'quorate_queue_paused{instance="b", queue="jobs"}', values: 0x2 }
      - { series: 'quorate_queue_paused{instance="a", queue="jobs", vhost="shop"}', values: 0x2 }
    promql_expr_test:
      - { expr: "quorate:source", eval_time: 0m, exp_samples: [{ labels: 'quorate:source{instance="a"}', value: 10 }] }
      - { expr: "quorate:source", eval_time: 1m, exp_samples: [{ labels: 'quorate:source{instance="b"}', value: 21 }] }
      - { expr: "quorate:source", eval_time: 2m, exp_samples: [{ labels: 'quorate:source{instance="b"}', value: 31 }] }
      - expr: quorate:queue_source
        eval_time: 0m
        exp_samples:
          - { labels: 'quorate:queue_source{instance="a", queue="jobs", vhost_name="/"}', value: 0 }
          - { labels: 'quorate:queue_source{instance="a", queue="jobs", vhost="shop", vhost_name="shop"}', value: 0 }

  - name: a standby that is behind, down or of unknown lag
    interval: 1m
    input_series:
      - { series: 'quorate_standby_up{instance="a", node="dr"}', values: 1x2 1x2 1 0x2 1 1x2 }
      - { series: 'quorate_standby_behind_seconds{instance="a", node="dr"}', values: 1x2 40x2 0 0x2 0 stale }
    alert_rule_test:
      - { alertname: QuorateStandbyBehind, eval_time: 2m }
      - &standby_behind
        alertname: QuorateStandbyBehind
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: warning, node: dr }
            exp_annotations: { summary: Standby dr is down or more than 30 s behind. Run `quorate cluster status`. }
      - { alertname: QuorateStandbyBehind, eval_time: 6m }
      - { <<: *standby_behind, eval_time: 9m }
      - { <<: *standby_behind, eval_time: 13m }

  - name: no leader, but not during an election
    interval: 1m
    input_series:
      - { series: 'quorate_leading{instance="a"}', values: 1 stale }
      - { series: 'quorate_leading{instance="b"}', values: 0 0 1 0 0 }
    alert_rule_test:
      - { alertname: QuorateNoLeader, eval_time: 1m }
      - { alertname: QuorateNoLeader, eval_time: 2m }
      - alertname: QuorateNoLeader
        eval_time: 4m
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations: { summary: No node reports that it is the leader. Run `quorate cluster status`. }

  - name: a shard is degraded and then unavailable, but not in the view of a node that is cut off
    interval: 1m
    input_series:
      - { series: 'quorate_leading{instance="a"}', values: 1x6 }
      - { series: 'quorate_applied_index{instance="a"}', values: 10x6 }
      - { series: 'quorate_shard_state{instance="a", placement="p", shard="3", state="degraded"}', values: 0 1x3 0 0 }
      - { series: 'quorate_shard_state{instance="a", placement="p", shard="3", state="unavailable"}', values: 0x4 1 1 }
      - { series: 'quorate_shard_state{instance="b", placement="p", shard="3", state="unavailable"}', values: 1x6 }
    alert_rule_test:
      - { alertname: QuorateShardDegraded, eval_time: 2m }
      - alertname: QuorateShardDegraded
        eval_time: 4m
        exp_alerts:
          - exp_labels: { severity: warning, placement: p, shard: "3", state: degraded }
            exp_annotations: { summary: Shard 3 of placement p is degraded. Run `quorate cluster status`. }
      - { alertname: QuorateShardUnavailable, eval_time: 4m }
      - alertname: QuorateShardUnavailable
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: critical, placement: p, shard: "3", state: unavailable }
            exp_annotations: { summary: Shard 3 of placement p is unavailable. Run `quorate cluster status`. }

  - name: a node is down, but not during a restart
    interval: 1m
    input_series:
      - { series: 'up{job="quorate", instance="a"}', values: 1 0 1 0 0 }
      - { series: 'up{job="quorate", instance="b"}', values: 1x4 }
      - { series: 'up{job="other", instance="c"}', values: 0x4 }
    alert_rule_test:
      - { alertname: QuorateNodeDown, eval_time: 90s }
      - alertname: QuorateNodeDown
        eval_time: 4m
        exp_alerts:
          - exp_labels: { severity: warning, job: quorate, instance: a }
            exp_annotations: { summary: a is down or refuses the scrape. }

  - name: a follower is behind, but not one that is only scraped earlier
    interval: 1m
    input_series:
      - { series: 'quorate_committed_index{instance="a"}', values: 50000+100000x6 }
      - { series: 'quorate_applied_index{instance="a"}', values: 50000+100000x6 }
      - { series: 'quorate_applied_index{instance="b"}', values: 0+100000x6 }
      - { series: 'quorate_applied_index{instance="c"}', values: 0+100000x2 200000x3 }
    alert_rule_test:
      - { alertname: QuorateFollowerBehind, eval_time: 3m }
      - alertname: QuorateFollowerBehind
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: warning, instance: c }
            exp_annotations: { summary: c is more than a minute behind. Check its disk and network. }

  - name: a watermark alarm
    interval: 1m
    input_series:
      - { series: 'quorate_watermark_alarm{instance="a"}', values: 0 1 1 0 }
      - { series: 'quorate_watermark_alarm{instance="b"}', values: 0x3 }
    alert_rule_test:
      - alertname: QuorateDiskOrMemoryLow
        eval_time: 2m
        exp_alerts:
          - exp_labels: { severity: critical, instance: a }
            exp_annotations: { summary: a has a disk or memory alarm. Publishes may be refused. }
      - { alertname: QuorateDiskOrMemoryLow, eval_time: 3m }

  - name: a stall, a stuck disk, a broken link, repeated elections and dropped log lines, but not for a moment
    interval: 1m
    input_series:
      - { series: 'quorate_node_finding{instance="a", kind="stalled"}', values: 1x2 }
      - { series: 'quorate_node_finding{instance="b", kind="stalled"}', values: 1 stale }
      - { series: 'quorate_node_finding{instance="a", kind="stuck-disk"}', values: 1x2 }
      - { series: 'quorate_node_finding{instance="b", kind="stuck-disk"}', values: 1 stale }
      - { series: 'quorate_node_finding{instance="a", kind="broken-link"}', values: 1x2 }
      - { series: 'quorate_node_finding{instance="b", kind="broken-link"}', values: 1 stale }
      - { series: 'quorate_node_finding{instance="a", kind="repeated-elections"}', values: 1x2 }
      - { series: 'quorate_node_finding{instance="b", kind="repeated-elections"}', values: 1 stale }
      - { series: 'quorate_node_finding{instance="a", kind="dropped-log-lines"}', values: 1x2 }
      - { series: 'quorate_node_finding{instance="b", kind="dropped-log-lines"}', values: 1 stale }
      - { series: 'quorate_node_finding{instance="a", kind="connection-panic"}', values: 1x2 }
      - { series: 'quorate_node_finding{instance="b", kind="connection-panic"}', values: 1 stale }
      - { series: 'quorate_node_finding{instance="a", kind="history-trimmed"}', values: 1x2 }
      - { series: 'quorate_node_finding{instance="b", kind="history-trimmed"}', values: 1 stale }
    alert_rule_test:
      - { alertname: QuorateNodeStalled, eval_time: 0m }
      - alertname: QuorateNodeStalled
        eval_time: 1m
        exp_alerts:
          - exp_labels: { severity: critical, instance: a, kind: stalled }
            exp_annotations: { summary: "Commands on a do not commit. Run `quorate cluster status`." }
      - { alertname: QuorateStuckDisk, eval_time: 0m }
      - alertname: QuorateStuckDisk
        eval_time: 1m
        exp_alerts:
          - exp_labels: { severity: critical, instance: a, kind: stuck-disk }
            exp_annotations: { summary: "The disk of a is stuck. Check its volume and the kernel's log." }
      - { alertname: QuorateBrokenLink, eval_time: 0m }
      - alertname: QuorateBrokenLink
        eval_time: 1m
        exp_alerts:
          - exp_labels: { severity: warning, instance: a, kind: broken-link }
            exp_annotations: { summary: "a cannot exchange large requests with another node. Run `quorate cluster status`." }
      - { alertname: QuorateRepeatedElections, eval_time: 0m }
      - alertname: QuorateRepeatedElections
        eval_time: 1m
        exp_alerts:
          - exp_labels: { severity: warning, instance: a, kind: repeated-elections }
            exp_annotations: { summary: "a sees repeated elections. Check for restarts, a lack of CPU and packet loss." }
      - { alertname: QuorateDroppedLogLines, eval_time: 0m }
      - alertname: QuorateDroppedLogLines
        eval_time: 1m
        exp_alerts:
          - exp_labels: { severity: warning, instance: a, kind: dropped-log-lines }
            exp_annotations: { summary: "a has dropped log lines. Check the reader of its log." }
      - { alertname: QuorateConnectionPanic, eval_time: 0m }
      - alertname: QuorateConnectionPanic
        eval_time: 1m
        exp_alerts:
          - exp_labels: { severity: warning, instance: a, kind: connection-panic }
            exp_annotations: { summary: "A bug has closed a connection on a. Report it, with the log." }
      - { alertname: QuorateHistoryTrimmed, eval_time: 0m }
      - alertname: QuorateHistoryTrimmed
        eval_time: 1m
        exp_alerts:
          - exp_labels: { severity: warning, instance: a, kind: history-trimmed }
            exp_annotations: { summary: "a is short of disk space, and removes acked messages. Add disk space." }

  - name: a slow disk and a wrong clock, but not for a moment
    interval: 1m
    input_series:
      - { series: 'quorate_node_finding{instance="a", kind="slow-disk"}', values: 1x6 }
      - { series: 'quorate_node_finding{instance="b", kind="slow-disk"}', values: 1 1 stale }
      - { series: 'quorate_node_finding{instance="b", kind="clock-offset"}', values: 1x6 }
    alert_rule_test:
      - { alertname: QuorateSlowDisk, eval_time: 1m }
      - { alertname: QuorateClockOffset, eval_time: 1m }
      - alertname: QuorateSlowDisk
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: warning, instance: a, kind: slow-disk }
            exp_annotations: { summary: The disk of a is slow. Check whether its volume is throttled. }
      - alertname: QuorateClockOffset
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: warning, instance: b, kind: clock-offset }
            exp_annotations: { summary: "The clock of b differs from the other nodes'. Synchronise the clocks." }

  - name: certificates that expire or are refused, but not one that is renewed in time
    interval: 1m
    input_series:
      - { series: 'quorate_node_finding{instance="a", kind="certificate-expiry"}', values: 1x61 }
      - { series: 'quorate_node_finding{instance="b", kind="certificate-expiry"}', values: 1x10 stale }
      - { series: 'quorate_node_finding{instance="b", kind="certificate-refused"}', values: 1x6 }
      - { series: 'quorate_certificate_expiry_seconds{instance="a", certificate="node"}', values: 172800x6 }
      - { series: 'quorate_certificate_expiry_seconds{instance="a", certificate="ca"}', values: 864000x6 }
    alert_rule_test:
      - { alertname: QuorateCertificateExpiring, eval_time: 10m }
      - { alertname: QuorateCertificateAboutToExpire, eval_time: 1m }
      - { alertname: QuorateCertificateRefused, eval_time: 1m }
      - alertname: QuorateCertificateExpiring
        eval_time: 61m
        exp_alerts:
          - exp_labels: { severity: warning, instance: a, kind: certificate-expiry }
            exp_annotations: { summary: A certificate of a expires within 30 days. Renew it. }
      - alertname: QuorateCertificateAboutToExpire
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: critical, instance: a, certificate: node }
            exp_annotations: { summary: The node certificate of a has less than 3 days left. Renew it. }
      - alertname: QuorateCertificateRefused
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: warning, instance: b, kind: certificate-refused }
            exp_annotations: { summary: b cannot use its new TLS files. Correct them before it restarts. }

  - name: an identity provider that stays down
    interval: 1m
    input_series:
      - { series: 'quorate_node_finding{instance="a", kind="issuer-unavailable"}', values: 1x6 }
    alert_rule_test:
      - { alertname: QuorateIssuerUnavailable, eval_time: 4m }
      - alertname: QuorateIssuerUnavailable
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: warning, instance: a, kind: issuer-unavailable }
            exp_annotations: { summary: "a cannot fetch the keys of an identity provider. Run `quorate cluster status`." }

  - name: a reader that stays behind, but not one that catches up
    interval: 1m
    input_series:
      - { series: 'quorate_queue_reader_lag_messages{instance="a", queue="events"}', values: 2000+10x15 }
      - { series: 'quorate_queue_reader_lag_messages{instance="a", queue="replayed"}', values: 90000-100x15 }
    alert_rule_test:
      - { alertname: QuorateReaderBehind, eval_time: 9m }
      - alertname: QuorateReaderBehind
        eval_time: 12m
        exp_alerts:
          - exp_labels: { severity: warning, instance: a, queue: events }
            exp_annotations: { summary: "A reader of stream events in vhost / does not catch up. Run `quorate queue show`." }

  - name: too few voters, for longer than a replacement takes
    interval: 1m
    input_series:
      - { series: 'quorate_node_finding{instance="a", kind="too-few-voters"}', values: 1x16 }
    alert_rule_test:
      - { alertname: QuorateTooFewVoters, eval_time: 14m }
      - alertname: QuorateTooFewVoters
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, instance: a, kind: too-few-voters }
            exp_annotations: { summary: "The cluster of a has too few voters. Run `quorate cluster status`." }

  - name: a pending secret, for longer than a rolling restart takes
    interval: 1m
    input_series:
      - { series: 'quorate_node_finding{instance="a", kind="secret-pending"}', values: 1x61 }
    alert_rule_test:
      - { alertname: QuorateSecretPending, eval_time: 59m }
      - alertname: QuorateSecretPending
        eval_time: 60m
        exp_alerts:
          - exp_labels: { severity: warning, instance: a, kind: secret-pending }
            exp_annotations: { summary: "The peer port of a accepts more than the cluster secret. Run `quorate cluster status`." }

  - name: a caller of another cluster
    interval: 1m
    input_series:
      - { series: 'quorate_node_finding{instance="a", kind="foreign-caller"}', values: 1x2 }
    alert_rule_test:
      - alertname: QuorateForeignCaller
        eval_time: 1m
        exp_alerts:
          - exp_labels: { severity: critical, instance: a, kind: foreign-caller }
            exp_annotations: { summary: "a may be an accidental second cluster. Run `quorate cluster status`." }

  - name: a limit that is nearly reached
    interval: 1m
    input_series:
      - { series: 'quorate_node_finding{instance="a", kind="limit-near"}', values: 1x6 }
    alert_rule_test:
      - { alertname: QuorateLimitNear, eval_time: 4m }
      - alertname: QuorateLimitNear
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: warning, instance: a, kind: limit-near }
            exp_annotations: { summary: "The cluster of a is close to a limit. Run `quorate cluster status`." }

  - name: a superseded copy, until it is deleted
    interval: 1m
    input_series:
      - { series: 'quorate_node_finding{instance="a", kind="superseded-copy"}', values: 1x2 stale }
    alert_rule_test:
      - { alertname: QuorateSupersededCopy, eval_time: 0m }
      - alertname: QuorateSupersededCopy
        eval_time: 1m
        exp_alerts:
          - exp_labels: { severity: warning, instance: a, kind: superseded-copy }
            exp_annotations: { summary: "a knows of a copy with messages that the cluster may lack. Run `quorate cluster status`." }
      - { alertname: QuorateSupersededCopy, eval_time: 4m }

  - name: a hash mismatch
    interval: 1m
    input_series:
      - { series: 'quorate_diverged{instance="a"}', values: 0 0 }
      - { series: 'quorate_diverged{instance="b"}', values: 0 1 }
    alert_rule_test:
      - { alertname: QuorateHashMismatch, eval_time: 0m }
      - alertname: QuorateHashMismatch
        eval_time: 1m
        exp_alerts:
          - exp_labels: { severity: critical, instance: b }
            exp_annotations: { summary: "The state of b differs from the cluster's. See docs/upgrading.md." }

  # The leader a dies at 3m and b leads from 4m. c is cut off, and still has a message that was acked since.
  - name: an old message, through a leader change
    interval: 1m
    input_series:
      - { series: 'quorate_leading{instance="a"}', values: 1x2 stale }
      - { series: 'quorate_leading{instance="b"}', values: 0x3 1x4 }
      - { series: 'quorate_applied_index{instance="a"}', values: 9x2 stale }
      - { series: 'quorate_applied_index{instance="b"}', values: 9x8 }
      - { series: 'quorate_applied_index{instance="c"}', values: 5x8 }
      - { series: 'quorate_queue_oldest_ready_age_seconds{instance="a", queue="jobs"}', values: 610+60x2 stale }
      - { series: 'quorate_queue_oldest_ready_age_seconds{instance="b", queue="jobs"}', values: 0x3 850+60x2 stale }
      - { series: 'quorate_queue_oldest_ready_age_seconds{instance="b", queue="jobs", vhost="shop"}', values: 5x8 }
      - { series: 'quorate_queue_oldest_ready_age_seconds{instance="c", queue="mail"}', values: 900x8 }
    alert_rule_test:
      - { alertname: QuorateOldMessage, eval_time: 4m }
      - alertname: QuorateOldMessage
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: warning, queue: jobs }
            exp_annotations:
              summary: The oldest message of queue jobs in vhost / is more than 10 minutes old. Run `quorate queue explain`.
      - { alertname: QuorateOldMessage, eval_time: 9m }

  # b takes over at 2m. `few` would fire if the nodes were summed; `old` has many dead letters, but no new ones.
  - name: dead letters grow, in a dead set or through a target
    interval: 1m
    input_series:
      - { series: 'quorate_leading{instance="a"}', values: 1 1 0x12 }
      - { series: 'quorate_leading{instance="b"}', values: 0 0 1x12 }
      - { series: 'quorate_applied_index{instance="a"}', values: 9x14 }
      - { series: 'quorate_applied_index{instance="b"}', values: 9x14 }
      - { series: 'quorate_queue_messages{instance="a", queue="jobs", state="dead"}', values: 0 12x13 }
      - { series: 'quorate_queue_messages{instance="b", queue="jobs", state="dead"}', values: 0 12x13 }
      - { series: 'quorate_queue_left_total{instance="a", queue="jobs", vhost="shop", reason="dead_lettered"}', values: 5 25x13 }
      - { series: 'quorate_queue_left_total{instance="b", queue="jobs", vhost="shop", reason="dead_lettered"}', values: 5 25x13 }
      - { series: 'quorate_queue_messages{instance="a", queue="few", state="dead"}', values: 0 6x13 }
      - { series: 'quorate_queue_messages{instance="b", queue="few", state="dead"}', values: 0 6x13 }
      - { series: 'quorate_queue_messages{instance="a", queue="old", state="dead"}', values: 500x14 }
      - { series: 'quorate_queue_messages{instance="b", queue="old", state="dead"}', values: 500x14 }
    alert_rule_test:
      - alertname: QuorateDeadLettersGrowing
        eval_time: 2m
        exp_alerts:
          - exp_labels: { severity: warning, queue: jobs }
            exp_annotations: { summary: Queue jobs in vhost / dead-lettered 12 messages in 10 minutes. }
          - exp_labels: { severity: warning, queue: jobs, vhost: shop }
            exp_annotations: { summary: Queue jobs in vhost shop dead-lettered 20 messages in 10 minutes. }
      - { alertname: QuorateDeadLettersGrowing, eval_time: 12m }

  # a is near its watermarks, b has turned them off, and the disk of c fills steadily.
  - name: early warnings of the watermarks
    interval: 1m
    input_series:
      - { series: 'quorate_disk_free_bytes{instance="a"}', values: 150x70 }
      - { series: 'quorate_disk_free_bytes{instance="b"}', values: 150x70 }
      - { series: 'quorate_disk_free_bytes{instance="c"}', values: 3000-10x70 }
      - { series: 'quorate_disk_free_min_bytes{instance="a"}', values: 100x70 }
      - { series: 'quorate_disk_free_min_bytes{instance="b"}', values: 0x70 }
      - { series: 'quorate_disk_free_min_bytes{instance="c"}', values: 100x70 }
      - { series: 'quorate_uptime_seconds{instance="a"}', values: 0+60x70 }
      - { series: 'quorate_uptime_seconds{instance="b"}', values: 0+60x70 }
      - { series: 'quorate_uptime_seconds{instance="c"}', values: 0+60x70 }
      - { series: 'quorate_process_resident_bytes{instance="a"}', values: 90x70 }
      - { series: 'quorate_process_resident_bytes{instance="b"}', values: 90x70 }
      - { series: 'quorate_process_resident_bytes{instance="c"}', values: 80x70 }
      - { series: 'quorate_memory_max_bytes{instance="a"}', values: 100x70 }
      - { series: 'quorate_memory_max_bytes{instance="b"}', values: 0x70 }
      - { series: 'quorate_memory_max_bytes{instance="c"}', values: 100x70 }
    alert_rule_test:
      - { alertname: QuorateDiskFilling, eval_time: 4m }
      - alertname: QuorateDiskFilling
        eval_time: 60m
        exp_alerts:
          - exp_labels: { severity: warning, instance: a }
            exp_annotations: { summary: "a is approaching its disk watermark. Consume or purge messages, or add space." }
      - alertname: QuorateDiskFilling
        eval_time: 70m
        exp_alerts:
          - exp_labels: { severity: warning, instance: a }
            exp_annotations: { summary: "a is approaching its disk watermark. Consume or purge messages, or add space." }
          - exp_labels: { severity: warning, instance: c }
            exp_annotations: { summary: "c is approaching its disk watermark. Consume or purge messages, or add space." }
      - { alertname: QuorateMemoryFilling, eval_time: 4m }
      - alertname: QuorateMemoryFilling
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: warning, instance: a }
            exp_annotations: { summary: "a is approaching its memory watermark. Consume or purge messages, or add memory." }

  # b is cut off, and still has a finding that has ended.
  - name: findings, as the leader reports them
    interval: 1m
    input_series:
      - { series: 'quorate_leading{instance="a"}', values: 1x20 }
      - { series: 'quorate_applied_index{instance="a"}', values: 9x20 }
      - { series: 'quorate_queue_finding{instance="b", queue="mail", kind="full"}', values: 1x20 }
      - { series: 'quorate_queue_finding{instance="a", queue="jobs", kind="full"}', values: 1x15 stale }
      - { series: 'quorate_queue_finding{instance="a", queue="jobs", kind="stuck-consumer"}', values: 1x15 stale }
      - { series: 'quorate_queue_finding{instance="a", queue="jobs", kind="paused"}', values: 1x15 stale }
      - { series: 'quorate_queue_finding{instance="a", queue="jobs", kind="no-consumer"}', values: 1x15 stale }
      - { series: 'quorate_queue_finding{instance="a", queue="events", kind="reader-behind"}', values: 1x15 stale }
    alert_rule_test:
      - { alertname: QuorateQueueFull, eval_time: 18m }
      - alertname: QuorateQueueFull
        eval_time: 1m
        exp_alerts:
          - exp_labels: { severity: critical, queue: jobs, kind: full }
            exp_annotations: { summary: "Queue jobs in vhost / is full. Add consumers, or raise its limit." }
      - { alertname: QuorateConsumerStuck, eval_time: 18m }
      - alertname: QuorateConsumerStuck
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: warning, queue: jobs, kind: stuck-consumer }
            exp_annotations: { summary: "Queue jobs in vhost / has a consumer that acks nothing. Run `quorate queue explain`." }
      - { alertname: QuorateReaderNearRetention, eval_time: 18m }
      - alertname: QuorateReaderNearRetention
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: warning, queue: events, kind: reader-behind }
            exp_annotations: { summary: "Stream events in vhost / is about to remove unread messages. Run `quorate reader list`." }
      - { alertname: QuorateQueuePaused, eval_time: 18m }
      - alertname: QuorateQueuePaused
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, queue: jobs, kind: paused }
            exp_annotations: { summary: "Queue jobs in vhost / is paused with a backlog. Run `quorate queue resume`." }
      - { alertname: QuorateNoConsumer, eval_time: 18m }
      - alertname: QuorateNoConsumer
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: warning, queue: jobs, kind: no-consumer }
            exp_annotations: { summary: "Queue jobs in vhost / has ready messages and no consumer. Start one." }

  # `nightly` has no counter, as beyond the limit of series. `poll` is refused once, between two scrapes. `old` was
  # refused long ago, and is then deleted and added again. b is cut off.
  - name: refused occurrences
    interval: 1m
    input_series:
      - { series: 'quorate_leading{instance="a"}', values: 1x30 }
      - { series: 'quorate_applied_index{instance="a"}', values: 9x30 }
      - { series: 'quorate_schedule_refused{instance="b", schedule="old", reason="QUEUE_FULL"}', values: 1x30 }
      - { series: 'quorate_schedule_refused{instance="a", vhost="shop", schedule="nightly", reason="QUEUE_FULL"}', values: _x2 1x18 stale }
      - { series: 'quorate_schedule_occurrences_total{instance="a", schedule="poll", result="published"}', values: 0+60x30 }
      - { series: 'quorate_schedule_occurrences_total{instance="a", schedule="poll", result="refused"}', values: 0x3 1x26 }
      - { series: 'quorate_schedule_occurrences_total{instance="a", schedule="old", result="refused"}', values: 7x3 0x26 }
    alert_rule_test:
      - { alertname: QuorateScheduleRefused, eval_time: 1m }
      - alertname: QuorateScheduleRefused
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: warning, schedule: poll }
            exp_annotations: { summary: "An occurrence of schedule poll in vhost / was refused. Run `quorate cron show`." }
          - exp_labels: { severity: warning, vhost: shop, schedule: nightly }
            exp_annotations: { summary: "An occurrence of schedule nightly in vhost shop was refused. Run `quorate cron show`." }
      - alertname: QuorateScheduleRefused
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, vhost: shop, schedule: nightly }
            exp_annotations: { summary: "An occurrence of schedule nightly in vhost shop was refused. Run `quorate cron show`." }
      - { alertname: QuorateScheduleRefused, eval_time: 23m }

  # `wait` is a delay queue, and `jobs` a work queue with the same numbers. b is cut off.
  - name: a delay queue has old messages and dead letters by design
    interval: 1m
    input_series:
      - { series: 'quorate_leading{instance="a"}', values: 1x10 }
      - { series: 'quorate_applied_index{instance="a"}', values: 9x10 }
      - { series: 'quorate_queue_needs_no_consumer{instance="a", queue="wait"}', values: 1x10 }
      - { series: 'quorate_queue_needs_no_consumer{instance="b", queue="jobs"}', values: 1x10 }
      - { series: 'quorate_queue_oldest_ready_age_seconds{instance="a", queue="wait"}', values: 900x10 }
      - { series: 'quorate_queue_oldest_ready_age_seconds{instance="a", queue="jobs"}', values: 900x10 }
      - { series: 'quorate_queue_left_total{instance="a", queue="wait", reason="dead_lettered"}', values: 0 50x9 }
      - { series: 'quorate_queue_left_total{instance="a", queue="jobs", reason="dead_lettered"}', values: 0 50x9 }
    alert_rule_test:
      - alertname: QuorateOldMessage
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: warning, queue: jobs }
            exp_annotations:
              summary: The oldest message of queue jobs in vhost / is more than 10 minutes old. Run `quorate queue explain`.
      - alertname: QuorateDeadLettersGrowing
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: warning, queue: jobs }
            exp_annotations: { summary: Queue jobs in vhost / dead-lettered 50 messages in 10 minutes. }

  # `once` drops a single burst. b is cut off.
  - name: unroutable messages and occurrences
    interval: 1m
    input_series:
      - { series: 'quorate_leading{instance="a"}', values: 1x10 }
      - { series: 'quorate_applied_index{instance="a"}', values: 9x10 }
      - { series: 'quorate_exchange_finding{instance="a", vhost="shop", exchange="orders", kind="unroutable"}', values: 1x5 stale }
      - { series: 'quorate_exchange_finding{instance="a", exchange="once", kind="unroutable"}', values: _ 1 stale }
      - { series: 'quorate_exchange_finding{instance="b", exchange="old", kind="unroutable"}', values: 1x10 }
      - { series: 'quorate_schedule_finding{instance="a", schedule="digest", kind="schedule-unroutable"}', values: 1x5 stale }
      - { series: 'quorate_schedule_finding{instance="a", schedule="poll", kind="schedule-refused"}', values: 1x10 }
    alert_rule_test:
      - alertname: QuorateUnroutableMessages
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: warning, vhost: shop, exchange: orders, kind: unroutable }
            exp_annotations:
              summary: Exchange orders in vhost shop keeps dropping unroutable messages. Run `quorate cluster status`.
      - { alertname: QuorateUnroutableMessages, eval_time: 8m }
      - alertname: QuorateScheduleUnroutable
        eval_time: 1m
        exp_alerts:
          - exp_labels: { severity: warning, schedule: digest, kind: schedule-unroutable }
            exp_annotations: { summary: "An occurrence of schedule digest in vhost / reached no queue. Run `quorate cron show`." }
      - { alertname: QuorateScheduleUnroutable, eval_time: 8m }
