// The parts of the HTTP API's JSON that the dashboard reads. Only the type checker loads this file.

/**
 * @typedef {Record<"ready" | "delayed" | "leased" | "dead" | "bytes" | "consumers" | "published" | "acked"
 *   | "redelivered", number>} Counts
 * @typedef {{ queues: number, counts: Counts, stream_messages?: number, partial?: Partial }} Totals
 * @typedef {Totals & { vhosts: Record<string, Totals>, with_dead_letters: { messages: number } }} Overview
 *
 * @typedef {"declared" | "policy" | "operator_policy"} Source
 * @typedef {Record<string, string | number | boolean | Record<string, number> | null>} Settings
 *
 * @typedef {{ age_ms: number | null }} Partial Marks counts that are not current.
 *
 * @typedef {object} Queue
 * @property {string} name
 * @property {number} id
 * @property {boolean} paused
 * @property {boolean} transient
 * @property {boolean} exclusive
 * @property {boolean} auto_delete
 * @property {Partial} [partial]
 * @property {Counts} counts
 * @property {Settings} settings
 * @property {Settings} declared_settings
 * @property {string | null} policy
 * @property {string | null} operator_policy
 * @property {Record<string, Source>} setting_sources Without the settings that have their default.
 * @property {Record<string, string>} [setting_policies] Only the settings of another policy than the main one.
 * @property {Record<string, string>} arguments
 * @property {number | null} oldest_ready_published_at_ms
 * @property {number | null} oldest_leased_published_at_ms
 *
 * @typedef {object} StreamInfo Of a stream, or of a history, which has no offsets and no readers.
 * @property {number | null} first_offset
 * @property {number | null} next_offset
 * @property {number} messages
 * @property {number} bytes
 * @property {number | null} oldest_at_ms
 * @property {number | null} newest_at_ms
 * @property {{ name: string, node_id: string, offset: number, lag: number }[]} readers
 * @property {boolean} lacks_readers
 * @property {NamedReader[]} named_readers
 *
 * @typedef {object} NamedReader A stored offset.
 * @property {string} name
 * @property {number} offset
 * @property {number} lag
 * @property {boolean} is_active
 * @property {boolean} is_overtaken
 * @property {number} stored_at_ms
 * @property {string | null} owner
 *
 * @typedef {object} Message
 * @property {string} message_id
 * @property {string} queue
 * @property {string} state
 * @property {number} attempts
 * @property {number} priority
 * @property {number} content_bytes
 * @property {number} published_at_ms
 * @property {number} [acked_at_ms]
 * @property {number | null} ready_at_ms
 * @property {number | null} expires_at_ms
 * @property {string | null} group
 * @property {string | null} dedup_id
 * @property {string | null} first_error
 * @property {string | null} last_error
 * @property {{ session: string | null, consumer: number, since_ms: number } | null} lease
 * @property {{ reason: string, since_ms: number } | null} dead
 * @property {{ origin_queue: string, reason: string, last_error: string | null, at_ms: number } | null} dead_letter
 * @property {Record<string, string>} [headers]
 * @property {string | null} [exchange]
 * @property {string | null} [routing_key]
 * @property {string} [body]
 * @property {string} [body_base64]
 * @property {Record<string, string>} [amqp1_properties]
 * @property {string} [amqp1_text]
 *
 * @typedef {{ at_ms: number, result: string, message_id: string | null, error: string | null }} Occurrence
 * @typedef {Pick<import("./views/messages.js").Message, "body" | "body_base64" | "headers" | "properties" | "routing_key"
 *   | "priority" | "group" | "dedup_id"> & { delay_ms: number | null, ttl_ms: number | null }} ScheduleMessage
 *
 * @typedef {object} Schedule
 * @property {string} name
 * @property {string | null} cron
 * @property {string | null} zone
 * @property {number | null} every_ms
 * @property {string | null} queue
 * @property {string | null} exchange
 * @property {boolean} mandatory
 * @property {boolean} skip_if_pending
 * @property {ScheduleMessage | null} message
 * @property {string | null} owner
 * @property {boolean} paused
 * @property {number} [waiting_for_shard]
 * @property {boolean} [overdue]
 * @property {number[]} next_ms
 * @property {string[]} next_local
 * @property {Record<"published" | "skipped" | "unroutable" | "refused" | "missed", number>} counts
 * @property {Occurrence | null} last
 * @property {Occurrence | null} last_refused
 *
 * @typedef {{ node_id: string, name: string, client_address: string, voter: boolean, matched_index: number | null }} Member
 *
 * @typedef {object} NodeStatus
 * @property {string} address
 * @property {string} [error] If it is set, only `address` is too.
 * @property {string} node_id
 * @property {string} role
 * @property {string} version
 * @property {number} last_log_index
 * @property {number} disk_bytes
 * @property {number} uptime_ms
 * @property {string | null} diverged
 * @property {string | null} not_ready
 * @property {string | null} alarm
 * @property {string | null} [catching_up]
 * @property {{ kind: string, problem: string, repair: string }[]} [findings]
 * @property {string | null} [zone]
 * @property {{ problem: string, repair: string }[]} [zone_risks]
 * @property {{ node_id: string, name: string, up: boolean, behind_ms: number | null }[]} [standbys]
 * @property {string[]} [switching_to_node_ids]
 * @property {Member[]} members
 *
 * @typedef {{ leader: string | null, nodes: NodeStatus[] }} Cluster
 *
 * @typedef {object} TraceEvent
 * @property {string} message_id
 * @property {number} at_ms
 * @property {string} queue
 * @property {string} change
 * @property {number | null} attempt
 * @property {number | null} took_ms
 * @property {number | null} until_ms
 * @property {string | null} consumer_name
 * @property {string | null} reason
 * @property {string | null} error
 * @property {string | null} exchange
 * @property {string[]} queues
 *
 * @typedef {{ events: TraceEvent[], gaps: unknown[], truncated: boolean, nodes: { begins_at_ms: number | null }[],
 *   kept?: import("./views/messages.js").Message[] | null }} Trace
 *
 * @typedef {{ any: boolean, headers: Record<string, string>, present: string[] }} HeaderMatch
 * @typedef {{ source: string, destination: string, name: string, routing_key: string, headers: HeaderMatch | null }} Binding
 *
 * @typedef {object} Exchange
 * @property {string} name
 * @property {string} kind
 * @property {number} received
 * @property {number} unroutable
 * @property {{ alternate_exchange: string | null, dedup_window_ms: number, dedup_max_ids: number,
 *   placement?: string }} settings
 * @property {string | null} policy
 * @property {string | null} operator_policy
 * @property {Record<string, Source>} setting_sources Without the settings that have their default.
 * @property {Record<string, string>} [setting_policies] Only the settings of another policy than the main one.
 * @property {Binding[]} bindings
 *
 * @typedef {Record<"id" | "protocol" | "user" | "vhost" | "address" | "name" | "node_name", string>
 *   & { channels: number, connected_at_ms: number, blocked: string | null, session: string | null, tls: boolean,
 *   received_bytes: number, sent_bytes: number, received_bytes_per_second?: number | null,
 *   sent_bytes_per_second?: number | null, amqp?: { heartbeat_ms: number, channels: Channel[] } }} Connection
 *
 * @typedef {Record<"number" | "prefetch" | "global_prefetch" | "unacked" | "unconfirmed", number>
 *   & { confirm: boolean, transactional: boolean, consumers: { tag: string, queue: string }[] }} Channel
 */

export {};
