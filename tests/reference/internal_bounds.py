"""The bounds that have no row in `limits.py`, because users never meet them as a limit of their own.
Each is one of these:

- the size of a batch, slice, page, queue or cache, beyond which the work goes on in another;
- a pause, a time-out or a number of tries within one operation;
- a threshold for a decision or a warning, or the length of a message's text;
- a bound of a format, or a copy of a limit, that lies at or behind a limit with a row.

A test fails for a setting that ends in `_max` or `_min`, or a constant with `MAX` or `MIN` in its name, that
is in neither file."""

SETTINGS = """
limits.entry_commands_max limits.entry_bytes_max limits.peer_outbox_bytes_max timeouts.election_ms_min
timeouts.election_ms_max
"""
CONSTANTS = """
rules.access.grants: PRINTABLE_CHARS_MAX
apps.flags.attributes: WARNED_MAX
apps.caches.local: TTL_MS_MAX
apps.flags.experiments: WARNED_MAX
apps.flags.exposures: EXPOSURES_S_MAX
apps.caches.functions: KEY_CHARS_MAX
apps.limits.check_coalescer: TURN_S_MAX WINDOW_MAX WINDOW_MIN
apps.limits.limiter: HELD_S_MAX
apps.caches.markers: SHARD_TRANSACTIONS_MIN TRANSACTIONS_MAX
apps.django.cache: KEY_BYTES_MAX TTL_S_MAX TTL_S_MIN
apps.django.sessions: SESSION_KEY_LENGTH_MAX
apps.caches.near: SILENCE_S_MAX
apps.limits.shared_limits: KINDS_MAX PREFETCH_MIN
apps.limits.waiting: PAUSE_S_MAX
backup_format.blocks: BLOCK_BYTES_MAX
backup_format.pace: REST_S_MAX ROW_REST_S_MAX
rules.caches.lfu: USES_MAX
cli.apps.document_commands: UPDATE_ATTEMPTS_MAX
cli.backup.options: RATE_MIN
backup.requests: IN_FLIGHT_MAX TTL_MS_MIN
backup.full.restoring: CLOCK_RATE_MAX FUTURE_S_MAX
backup.undo.reverting: NAMED_MAX
backup_format.undo: CHANGES_MAX MEMBERS_MAX TTL_MS_MAX
cli.cluster.resize: UNAWARE_POLLS_MAX
cli.cluster.shard: POLL_TIMEOUT_S_MIN
cli.cluster.shard_count: SHARDS_MAX
cli.keys.etcd_import: NAMED_MAX
cli.keys.export: LEASES_KNOWN_MAX HELD_REFUSALS_MAX
cli.keys.redis_copy.connection: _DEPTH_MAX _CONNECT_S_MAX
cli.keys.redis_copy.database: _ATTEMPTS_MAX
cli.monitoring.samples: THREADS_MAX
cli.monitoring.stored_patterns: NAMED_MAX
cli.output: CELL_WIDTH_MAX
cli.processes.process_group: KILLED_S_MAX
cli.shell.suggestions: PAGES_MAX
client.base.driver: LAPSED_MAX
client.base.txn: RANGE_TRIES_MAX
client.base.worker: CONCURRENCY_MAX
client.queues: DELAY_S_MAX DELIVERIES_MAX ERROR_BYTES_MAX ITEMS_MAX TTL_S_MAX
client.aio.coalesce: UNROUTED_MAX
client.aio.http: CONNECT_S_MAX IDLE_S_MAX UNREAD_BYTES_MAX
client.arguments: INT64_MAX INT64_MIN
client.blocking.driver: THREADS_MAX
client.blocking.coordination: LEAVE_S_MAX
client.blocking.http: CONNECT_S_MAX IDLE_CONNECTIONS_MAX IDLE_S_MAX RECEIVED_BYTES_MAX
client.coalesce: HOLD_S_MAX OPS_MAX
client.coordination: RENEWAL_S_MIN RELEASE_S_MAX LOCK_RENEWAL_S_MAX
client.transport.http1: HEAD_BYTES_MAX CHUNK_HEAD_BYTES_MAX
client.transport.plan: BACKOFF_S_MIN BACKOFF_S_MAX ATTEMPT_S_MIN LAST_ATTEMPT_S_MIN SERVED_S_MAX CONTACT_S_MIN
client.transport.plan: REFRESH_S_MAX WRONG_ROUTES_MAX RESTARTS_MAX HELD_LOOK_S_MIN HELD_LOOK_S_MAX
client.transport.order: GIVEN_UP_KEYS_MAX GIVEN_UP_RANGES_MAX OVERDUE_S_MAX
client.transport.place: POLL_S_MAX
client.transport.probes: SILENCE_S_MAX
client.transport.reachability: GAP_S_MIN GAP_S_MAX CONCURRENT_MAX
client.transport.resolver: AGE_S_MAX
client.transport.routes: ROUTES_AGE_S_MAX FETCH_GAP_S_MIN PROBE_GAP_S_MIN SUSPECT_S_MIN SUSPECT_S_MAX
client.transport.routes: CLOCK_AGE_S_MAX
client.transport.session: BACKGROUND_S_MAX
client.transport.sharing: END_S_MAX
client.transactions: RERUN_S_MIN RERUN_S_MAX
client.turn: BUSY_MAX HASTY_RUNS_MAX
client.watching: OPEN_S_MAX SILENCE_S_MAX SOUND_S_MIN
service.diagnosis.checks: CLOCK_S_MAX FREE_BYTES_MIN SYNC_S_MAX LAG_ENTRIES_MAX LOOP_LAG_S_MAX FILES_SHARE_MAX
service.diagnosis.checks: APPLY_DELAY_S_MAX
service.diagnosis.checks: BACKUP_AHEAD_S_MAX NAMED_MAX QUOTA_SHARE_MAX
rules.documents: _FIELD_CHARS_MAX
gateway.backends.files: BACKEND_FILES_MAX
gateway.backends.heads: _KINDS_MAX
gateway.steps.jwt: REMEMBERED_MAX
gateway.steps.lookups: UNKNOWN_MAX
gateway.store: TOKENS_MAX
gateway.workers.supervisor: PAUSE_S_MIN PAUSE_S_MAX
server.supervisor: RESTART_S_MIN RESTART_S_MAX
base.tcp.stages: HELD_BYTES_MAX
extensions.limits.policies: KNOWN_COUNT_MAX KNOWN_BYTES_MAX
base.http.known_heads: HEAD_BYTES_MAX COUNT_MAX
base.http.parser: _BODY_BYTES_MAX
base.http.single_request: BODY_BYTES_MAX
base.http.upload: WAITING_BYTES_MAX
rules.limits.algorithms: AFTER_MAX
rules.limits.allowance: GROWTH_MAX
ports.http.origins: ACCEPTED_MAX
ports.redis.lua.frames: RESULT_BYTES_MAX
ports.redis.service.execution.executor: KEPT_LUA_BYTES_MAX
ports.redis.lua.process: _BLOCKING_S_MAX _FRAME_BYTES_MAX
ports.redis.lua.sandbox: _COMPILED_BYTES_MAX _GARBAGE_BYTES_MAX _MARKED_BYTES_MAX _PROBLEM_BYTES_MAX
node.backup.cut: OPEN_S_MAX
node.disk.full_nodes: LAG_ENTRIES_MAX
node.replication.disk_guard: KEPT_BYTES_MIN HELD_MAX HELD_BYTES_MAX
node.disk.layouts: INDEXED_KEYS_MIN
node.disk.overdue: LOOK_S_MIN LOOK_S_MAX
node.disk.reclaim: RUNS_MAX
node.disk.manual_compaction: DELETED_SHARE_MIN TABLET_BYTES_MIN REST_S_MIN
node.flow.write_queue: ESTIMATE_S_MAX
node.health: DETAIL_CHARS_MAX
node.safety: LAG_ENTRIES_MAX
node.leases.ends: SLICE_MIN GENERATIONS_MAX BACK_OFF_MAX_S
node.leases.keepalive: ATTACHMENTS_MAX
node.majority_loss.closed_shards: OPS_MAX NAMED_MAX
node.meta.access: CALLERS_MAX
node.moves.driver: ADDING_MAX
node.peers.in_links: SOCKETS_PER_LANE_MAX
node.peers.lanes: DOUBLINGS_MAX
node.peers.links: STRANGERS_MAX
ports.redis.resp.shared_pipelines: CONNECTIONS_MIN
ports.redis.service.key_counts: SKIPPED_MAX
store.redis.expiring: LISTED_MAX SKIPPED_MAX
store.redis.queries: PAGE_KEYS_MAX PAGE_BYTES_MAX
ports.redis.engine.commands.vacuum: WORK_MAX
ports.redis.service.vacuuming: NAMES_MAX SENT_NAMES_MAX TICK_WORK_MAX
ports.redis.service.sweeps: SLICE_KEYS_MAX SLICE_BYTES_MAX SKIPPED_MAX HALVINGS_MAX
node.repair.lineage: UNKNOWN_MAX
node.replication.downtime: FORMER_PAIRS_MAX
node.replication.host: FILL_S_MAX
node.replication.limits: DEFER_ENTRIES_MAX DEFER_BYTES_MAX COPYING_COMMANDS_MAX
node.replication.log_writer: INLINE_BYTES_MAX
node.replication.state_hashes: SENT_MAX
node.replication.vitals: SYNCS_MIN
base.runtime.batching: WRITES_MIN
node.schedule_survey: DECLARED_MAX
node.scrub.exchange: LOADED_BYTES_MAX RUNNING_MAX WAITING_MAX
node.scrub.reading: REST_S_MAX
node.settings_of: LINK_CHECK_MS_MIN
node.snapshots.contradictions: NAMED_MAX
node.snapshots.sender: WAITING_MAX
node.snapshots.transfer: REST_S_MAX CALLS_PER_S_MIN
node.splits.copy: UNFLUSHED_RECORDS_MAX
node.splits.driver: REST_S_MIN TURN_S_MAX
node.telemetry.audit: BURSTS_MAX
node.telemetry.activity: KEYS_MAX SLOW_REQUESTS_MAX
node.txn.commit_lines: BUSY_MAX
node.txn.coordinator: BACK_OFF_MAX_S FINISH_MAX
node.txn.lines: PLACES_MAX
node.txn.unlogged: ROUNDS_MAX
node.txn.resolver: AGAIN_S_MAX AT_ONCE_MAX
node.watch.feed: READS_MAX
node.watch.interests: FILTERED_MAX
node.watch.outlets: KEPT_BYTES_MAX
node.watch.positions: _ORDINAL_MAX
placement.auto: NODE_REPLICAS_MAX SHARD_BYTES_MAX MEMBER_S_MIN
placement.balancer: LEADERS_FACTOR_MAX
placement.planner: LOAD_FACTOR_MAX
ports.etcd.transport.grpc: TEXT_CHARS_MAX _SAMPLE_BYTES_MIN
ports.etcd.transport.frame_reader: BLOCK_FRAMES_MAX
ports.etcd.transport.header_blocks: TABLE_BYTES_MAX
ports.etcd.transport.http2: FLUSH_BYTES_MAX
ports.redis.resp.connection: READ_AHEAD_BYTES_MAX COMMANDS_IN_A_TURN_MAX
ports.redis.engine.commands.hashes: _ORDERED_SIZE_MAX
ports.redis.engine.commands.keys: _FLUSHED_BYTES_MAX _DROPPED_KEYS_MAX
ports.redis.engine.stream: _SEQUENCE_MAX ID_MAX _ID_TEXT_BYTES_MAX
ports.redis.engine.consumer_groups: PURGED_MAX _PURGING_BYTES_MAX _OPEN_CONSUMERS_MAX
ports.redis.service.leader.sequencer: _CHECKED_KEYS_MAX
ports.redis.engine.commands.strings: _REDIS_STRING_BYTES_MAX
ports.redis.engine.cursors: _SEGMENTS_MAX _SMALL_SIZE_MAX
ports.redis.resp.pipeline: SCRIPT_WORDS_MAX
ports.redis.resp.pubsub: LOCAL_NAMES_MAX
ports.redis.engine.database: PAGE_ROWS_MAX SLICE_WORK_MAX
ports.redis.engine.long_doubles: _EXPONENT_MIN _WRITTEN_EXPONENT_MAX
ports.redis.engine.replies: _PARTS_IN_A_PIECE_MAX
ports.redis.engine.requests: ARGUMENTS_MAX
ports.redis.engine.scores: NAMED_BYTES_MAX
ports.redis.engine.table: _QUOTED_BYTES_MAX
ports.redis.engine.tree: PAGE_BYTES_MAX FREED_WORK_MAX INSERTED_ITEMS_MAX _CACHED_BYTES_MAX
base.runtime.open_files: CONNECTIONS_MIN SPARE_TABLES_MAX
base.runtime.stacks: DEPTH_MAX
base.runtime.systemd: STATUS_CHARS_MAX
service.keys.batch: HISTORY_READS_MAX
ports.etcd.service.ranges: COUNTS_MAX REVISIONS_MIN
ports.etcd.fast_path.queue: BATCH_CALLS_MAX
node.replication.routing.forwarded_gets: GETS_MAX BYTES_MAX
service.coordination.locks: _ENTER_TRIES_MAX
service.cluster.overview: INTERVAL_S_MAX INTERVAL_S_MIN
service.keys.ranges: _DELETE_PASSES_MAX
ports.redis.service.wire: COMMANDS_MAX PIPELINES_MAX
ports.redis.service.leader.confirmations: _AHEAD_MAX
ports.redis.service.origin.sender: REQUEST_BYTES_MAX STORED_BYTES_MAX
ports.redis.service.leader.group_commit: REQUESTS_MAX
ports.redis.service.leader.pending: _PASSING_BYTES_MAX CALLS_MAX
ports.redis.service.execution.overlay: SCAN_BYTES_MAX
ports.redis.service.execution.snapshot: CORRECTED_KEYS_MAX
ports.redis.service.origin.script_store: _LOOKUPS_MAX
ports.redis.engine.opening_calls: _READ_BYTES_MAX
ports.redis.service.head_start: _AHEAD_BYTES_MAX _KNOWN_SCRIPTS_MAX _KNOWN_BYTES_MAX
ports.redis.service.scripts: START_S_MAX IDLE_S_MAX
service.backup.standby: ROWS_MAX
store.counters.apply: LOOK_MS_MIN
store.counters.ops: COUNTERS_MAX SUBJECT_BYTES_MAX
store.engine.change_index: INDEX_BYTES_MAX NODE_BYTES_MAX INDEXES_MAX
store.engine.gaps: TOMBSTONES_MIN GAPS_MAX SPLITS_MAX
store.engine.head_cache: RECORD_BYTES_MAX
store.engine.rocks: TABLES_MAX BUFFER_BYTES_MIN
store.etcd.evaluation: KEPT_BYTES_MAX DELETED_KEYS_MAX
store.etcd.pages: PAGE_COST_MAX FIRST_PAGE_COST_MAX
store.etcd.range_cache: RANGES_MAX ROWS_MAX BYTES_MAX
store.expiry: EXPIRED_MAX
store.format.records: INLINE_BYTES_MAX HEAD_VALUE_BYTES_MAX
store.journal: COMMITS_MAX LEASES_MAX
store.kv.attachments: AHEAD_MS_MAX
store.kv.changes: LIMIT_MAX BYTES_MAX WHOLE_BYTES_MAX
store.kv.compaction: _KEPT_BYTES_MAX PINS_MAX
store.kv.history: _INDEXING_COST_MIN _INDEXING_COST_MAX
store.kv.history: _KNOWN_MAX _WINDOW_KEYS_MIN _WINDOW_KEYS_MAX _RECORD_COST_MAX
store.kv.large_values: PAGE_KEYS_MAX PAGE_BYTES_MAX
store.kv.ops: LEASE_ID_BYTES_MAX
store.kv.queries: KEYS_MAX BYTES_MAX COUNT_KEYS_MAX
store.leases.ends: KEYS_MAX
store.leases.ops: OWNER_BYTES_MAX
store.leases.queries: LIST_MAX SEEKS_MAX
store.locks.ops: CLAIM_BYTES_MIN CLAIM_BYTES_MAX
store.locks.queue: AHEAD_MS_MAX ATTEMPTS_MAX
store.queues.apply: PURGED_MAX
store.queues.order: LOOKED_AT_MAX
store.majority_loss.queries: ROWS_MAX
store.ops: INT64_MIN INT64_MAX
store.request_identity: SESSION_BYTES_MAX PRINCIPAL_BYTES_MAX
store.quotas.use: PAGE_RECORDS_MAX PAGE_BYTES_MAX LOOKED_UP_BYTES_MAX
store.transient_keys: KEYS_MAX
store.sessions: CACHED_MAX
store.outage_spans: SPANS_MAX
store.splits.copier: SLICE_RECORDS_MAX SLICE_BYTES_MAX FOLLOWED_RECORDS_MAX FOLLOWED_BYTES_MAX
store.standby.apply: RECORDS_MAX BYTES_MAX
store.standby.queries: LEASES_MAX
store.txn.apply: GROUP_MAX
store.txn.intents: KEPT_BYTES_MAX
store.txn.ops: AHEAD_MS_MAX PAUSE_MS_MAX
store.txn.ranges: QUERY_WORK_MAX
store.write_batch: FETCHED_KEYS_MAX FETCHED_BYTES_MAX PAGE_RECORDS_MAX PAGE_BYTES_MAX
base.tls.transport: RECORD_BYTES_MAX
raft.progress: WINDOW_BYTES_MIN
wal.reclaim: READ_BYTES_MAX
wal.wal: PIECES_MAX
wal.segment: IDENTITY_BYTES_MAX
wire.peer: FRAME_BYTES_MAX
wire.scrub_messages: DETAIL_CHARS_MAX
wire.snapshot_messages: FILE_COUNT_MAX CHUNK_BYTES_MAX
"""


def names():
    yield from SETTINGS.split()
    for module, *constants in map(str.split, CONSTANTS.strip().splitlines()):
        yield from (module + constant for constant in constants)
