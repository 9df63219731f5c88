# Rules for one cluster, scraped as the job `quorate`. To test them: promtool test rules rules.test.yml
groups:
  # One group, so that each rule sees the results of the rules above it.
  - name: quorate
    rules:
      # Every node reports the replicated values, and a lagging node reports old ones. So the boards and alerts
      # read them from exactly one node: the leader, or without a leader the node that has applied the most.
      - record: quorate:source
        expr: topk(1, (quorate_applied_index and quorate_leading == 1) or on () quorate_applied_index)

      # The queues on that node. `vhost_name` is "/" where `vhost` is missing, so that a board can offer it.
      - record: quorate:queue_source
        expr: |
          label_replace(
            label_replace(quorate_queue_paused and on (instance) quorate:source, "vhost_name", "$1", "vhost", "(.+)"),
            "vhost_name", "/", "vhost", "")

      # The following have no `instance`, so an alert on them continues through a leader change.
      - record: quorate:queue_oldest_ready_age_seconds
        expr: max by (vhost, queue) (quorate_queue_oldest_ready_age_seconds and on (instance) quorate:source)

      - record: quorate:queue_finding
        expr: max by (vhost, queue, kind) (quorate_queue_finding and on (instance) quorate:source)

      # Delay queues and temporary queues. Their messages grow old and expire by design.
      - record: quorate:queue_needs_no_consumer
        expr: max by (vhost, queue) (quorate_queue_needs_no_consumer and on (instance) quorate:source)

      - record: quorate:exchange_finding
        expr: max by (vhost, exchange, kind) (quorate_exchange_finding and on (instance) quorate:source)

      - record: quorate:schedule_finding
        expr: max by (vhost, schedule, kind) (quorate_schedule_finding and on (instance) quorate:source)

      # A dead letter either stays in the queue's dead set or leaves for the dead-letter target.
      - record: quorate:queue_dead_letters
        expr: |
          sum by (vhost, queue) (
            (quorate_queue_messages{state="dead"} or quorate_queue_left_total{reason="dead_lettered"})
            and on (instance) quorate:source)

      - record: quorate:schedule_refused
        expr: max by (vhost, schedule) (quorate_schedule_refused and on (instance) quorate:source)

      - record: quorate:schedule_refusals
        expr: |
          max by (vhost, schedule) (
            quorate_schedule_occurrences_total{result="refused"} and on (instance) quorate:source)

      - record: quorate:shard_state
        expr: max by (placement, shard, state) (quorate_shard_state and on (instance) quorate:source)

      - alert: QuorateNoLeader
        expr: absent(quorate_leading == 1)
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: No node reports that it is the leader. Run `quorate cluster status`.

      - alert: QuorateNodeDown
        expr: up{job="quorate"} == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is down or refuses the scrape."

      # Lag in time, which needs no threshold for each load.
      - alert: QuorateFollowerBehind
        expr: quorate_applied_index < scalar(max(quorate_committed_index offset 1m))
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is more than a minute behind. Check its disk and network."

      # Also if the lag is unknown.
      - alert: QuorateStandbyBehind
        expr: |
          max by (node) (quorate_standby_up)
          unless max by (node) (quorate_standby_behind_seconds <= 30 and quorate_standby_up == 1)
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: Standby {{ $labels.node }} is down or more than 30 s behind. Run `quorate cluster status`.

      # The log grows and shrinks with each snapshot, so the trend needs a long window, and data for all of it.
      - alert: QuorateDiskFilling
        expr: |
          quorate_disk_free_bytes < 2 * quorate_disk_free_min_bytes
          or (predict_linear(quorate_disk_free_bytes[1h], 4 * 3600) < quorate_disk_free_min_bytes
              and quorate_uptime_seconds > 3600)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is approaching its disk watermark. Consume or purge messages, or add space."

      - alert: QuorateMemoryFilling
        expr: quorate_process_resident_bytes > 0.85 * (quorate_memory_max_bytes > 0)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is approaching its memory watermark. Consume or purge messages, or add memory."

      - alert: QuorateDiskOrMemoryLow
        expr: quorate_watermark_alarm == 1
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has a disk or memory alarm. Publishes may be refused."

      - alert: QuorateNodeStalled
        expr: quorate_node_finding{kind="stalled"} == 1
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "Commands on {{ $labels.instance }} do not commit. Run `quorate cluster status`."

      - alert: QuorateStuckDisk
        expr: quorate_node_finding{kind="stuck-disk"} == 1
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "The disk of {{ $labels.instance }} is stuck. Check its volume and the kernel's log."

      - alert: QuorateBrokenLink
        expr: quorate_node_finding{kind="broken-link"} == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot exchange large requests with another node. Run `quorate cluster status`."

      - alert: QuorateRepeatedElections
        expr: quorate_node_finding{kind="repeated-elections"} == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} sees repeated elections. Check for restarts, a lack of CPU and packet loss."

      - alert: QuorateDroppedLogLines
        expr: quorate_node_finding{kind="dropped-log-lines"} == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has dropped log lines. Check the reader of its log."

      - alert: QuorateConnectionPanic
        expr: quorate_node_finding{kind="connection-panic"} == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "A bug has closed a connection on {{ $labels.instance }}. Report it, with the log."

      - alert: QuorateHistoryTrimmed
        expr: quorate_node_finding{kind="history-trimmed"} == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is short of disk space, and removes acked messages. Add disk space."

      - alert: QuorateSlowDisk
        expr: quorate_node_finding{kind="slow-disk"} == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.instance }} is slow. Check whether its volume is throttled."

      - alert: QuorateClockOffset
        expr: quorate_node_finding{kind="clock-offset"} == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The clock of {{ $labels.instance }} differs from the other nodes'. Synchronise the clocks."

      # An hour, because cert-manager and ACME clients renew 30 days ahead.
      - alert: QuorateCertificateExpiring
        expr: quorate_node_finding{kind="certificate-expiry"} == 1
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "A certificate of {{ $labels.instance }} expires within 30 days. Renew it."

      - alert: QuorateCertificateAboutToExpire
        expr: quorate_certificate_expiry_seconds - time() < 3 * 86400
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "The {{ $labels.certificate }} certificate of {{ $labels.instance }} has less than 3 days left. Renew it."

      - alert: QuorateCertificateRefused
        expr: quorate_node_finding{kind="certificate-refused"} == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot use its new TLS files. Correct them before it restarts."

      - alert: QuorateLimitNear
        expr: quorate_node_finding{kind="limit-near"} == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The cluster of {{ $labels.instance }} is close to a limit. Run `quorate cluster status`."

      - alert: QuorateTooFewVoters
        expr: quorate_node_finding{kind="too-few-voters"} == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The cluster of {{ $labels.instance }} has too few voters. Run `quorate cluster status`."

      - alert: QuorateSecretPending
        expr: quorate_node_finding{kind="secret-pending"} == 1
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "The peer port of {{ $labels.instance }} accepts more than the cluster secret. Run `quorate cluster status`."

      - alert: QuorateForeignCaller
        expr: quorate_node_finding{kind="foreign-caller"} == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} may be an accidental second cluster. Run `quorate cluster status`."

      - alert: QuorateIssuerUnavailable
        expr: quorate_node_finding{kind="issuer-unavailable"} == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot fetch the keys of an identity provider. Run `quorate cluster status`."

      - alert: QuorateSupersededCopy
        expr: quorate_node_finding{kind="superseded-copy"} == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} knows of a copy with messages that the cluster may lack. Run `quorate cluster status`."

      # The nodes compare their hashes themselves, at the same log index. Scrapes rarely see the same index.
      - alert: QuorateHashMismatch
        expr: quorate_diverged == 1
        labels: { severity: critical }
        annotations:
          summary: "The state of {{ $labels.instance }} differs from the cluster's. See docs/upgrading.md."

      - alert: QuorateShardUnavailable
        expr: quorate:shard_state{state="unavailable"} == 1
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: >-
            Shard {{ $labels.shard }} of placement {{ $labels.placement }} is unavailable. Run `quorate cluster status`.

      - alert: QuorateShardDegraded
        expr: quorate:shard_state{state="degraded"} == 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: >-
            Shard {{ $labels.shard }} of placement {{ $labels.placement }} is degraded. Run `quorate cluster status`.

      # The maximum bridges an election, during which the followers of an idle cluster report too low an age.
      - alert: QuorateOldMessage
        expr: |
          max_over_time(quorate:queue_oldest_ready_age_seconds[2m]) > 600
          unless max_over_time(quorate:queue_needs_no_consumer[2m])
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: >-
            The oldest message of queue {{ $labels.queue }} in vhost {{ or $labels.vhost "/" }} is more than
            10 minutes old. Run `quorate queue explain`.

      - alert: QuorateDeadLettersGrowing
        expr: |
          quorate:queue_dead_letters - min_over_time(quorate:queue_dead_letters[10m]) >= 10
          unless max_over_time(quorate:queue_needs_no_consumer[2m])
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: >-
            Queue {{ $labels.queue }} in vhost {{ or $labels.vhost "/" }} dead-lettered {{ $value }} messages
            in 10 minutes.

      # The findings that the dashboard and `quorate cluster status` show. The maximum bridges an election, and the
      # moments in which a full queue has space.
      - alert: QuorateQueueFull
        expr: max_over_time(quorate:queue_finding{kind="full"}[30s])
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: >-
            Queue {{ $labels.queue }} in vhost {{ or $labels.vhost "/" }}
            is full. Add consumers, or raise its limit.

      - alert: QuorateConsumerStuck
        expr: max_over_time(quorate:queue_finding{kind="stuck-consumer"}[30s])
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: >-
            Queue {{ $labels.queue }} in vhost {{ or $labels.vhost "/" }}
            has a consumer that acks nothing. Run `quorate queue explain`.

      - alert: QuorateReaderNearRetention
        expr: max_over_time(quorate:queue_finding{kind="reader-behind"}[30s])
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: >-
            Stream {{ $labels.queue }} in vhost {{ or $labels.vhost "/" }}
            is about to remove unread messages. Run `quorate reader list`.

      - alert: QuorateReaderBehind
        expr: quorate_queue_reader_lag_messages > 1000 and delta(quorate_queue_reader_lag_messages[5m]) >= 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: >-
            A reader of stream {{ $labels.queue }} in vhost {{ or $labels.vhost "/" }}
            does not catch up. Run `quorate queue show`.

      - alert: QuorateQueuePaused
        expr: max_over_time(quorate:queue_finding{kind="paused"}[30s])
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: >-
            Queue {{ $labels.queue }} in vhost {{ or $labels.vhost "/" }}
            is paused with a backlog. Run `quorate queue resume`.

      - alert: QuorateNoConsumer
        expr: max_over_time(quorate:queue_finding{kind="no-consumer"}[30s])
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: >-
            Queue {{ $labels.queue }} in vhost {{ or $labels.vhost "/" }}
            has ready messages and no consumer. Start one.

      # The gauge covers all schedules, until their next occurrence. The counter has the refusals between two scrapes.
      - alert: QuorateScheduleRefused
        expr: |
          max_over_time(quorate:schedule_refused[30s])
          or quorate:schedule_refusals > min_over_time(quorate:schedule_refusals[10m])
        labels: { severity: warning }
        annotations:
          summary: >-
            An occurrence of schedule {{ $labels.schedule }} in vhost {{ or $labels.vhost "/" }}
            was refused. Run `quorate cron show`.

      - alert: QuorateScheduleUnroutable
        expr: max_over_time(quorate:schedule_finding{kind="schedule-unroutable"}[30s])
        labels: { severity: warning }
        annotations:
          summary: >-
            An occurrence of schedule {{ $labels.schedule }} in vhost {{ or $labels.vhost "/" }}
            reached no queue. Run `quorate cron show`.

      # The finding outlasts a single burst by 30 s.
      - alert: QuorateUnroutableMessages
        expr: max_over_time(quorate:exchange_finding{kind="unroutable"}[30s])
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: >-
            Exchange {{ $labels.exchange }} in vhost {{ or $labels.vhost "/" }}
            keeps dropping unroutable messages. Run `quorate cluster status`.
