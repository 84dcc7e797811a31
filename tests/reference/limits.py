"""limits.md: the words are here, and every value comes from a setting's default or from a constant."""

import pkgutil
from operator import attrgetter

from kvstore.base.config.settings import Config
from kvstore.base.http.server import HttpLimits
from tests.reference.markdown import duration, link, number, page, paragraph, size, table

INTRODUCTION = """The limits that a program or an operator can meet. Where a row names a
[setting](settings.md), the value is its default, and you can
[change it](../operations/deploy.md#change-a-setting).
The other limits are fixed. On the Redis port, an error usually names the limit.
Numbers like 413 are [statuses of HTTP](errors.md). A request that is refused for a limit changes nothing."""

TOO_LARGE, INVALID, OVERLOADED = "413 `too-large`", "400 `invalid-argument`", "429 `overloaded`"
CROWDED = (
    "[one is dropped](../operations/troubleshoot.md#leaked-connections-and-watches), or the new one gets 503"
)
RESERVE = "[a reserve](../operations/troubleshoot.md#leaked-connections-and-watches), then 429"
ENDED = "the call ends with status 14"
REFUSED = "an error"

# What is limited; a setting, or `module:CONSTANT` below `kvstore`; and what happens beyond it. Two sources
# are the ends of a range.
GROUPS = {
    "Keys and requests": (
        ("a key, also on the etcd and Redis ports", "limits.key_bytes_max", TOO_LARGE),
        ("a value", "limits.value_bytes_max", TOO_LARGE),
        ("a value's content type", "limits.content_type_bytes_max", TOO_LARGE),
        ("the time to live of a key or lease", "limits.ttl_ms_min limits.ttl_ms_max", INVALID),
        (
            "the head of a request, also inside `/v1/requests`",
            "limits.header_bytes_max",
            "431 `headers-too-large`",
        ),
        ("one header field", "base.http.server:HttpLimits.field_bytes_max", "431 `headers-too-large`"),
        (
            "the header fields of a request",
            "base.http.server:HttpLimits.headers_max",
            "431 `headers-too-large`",
        ),
        ("the time to send a head", "timeouts.header_s", "408 `request-timeout`"),
        ("the time to send a body", "timeouts.body_s", "408 `request-timeout`"),
        (
            "the time for a request without `KV-Timeout`",
            "timeouts.request_s",
            "504; a write may have happened",
        ),
        ("`KV-Timeout`", "base.encoding.api:TIMEOUT_MS_MAX", INVALID),
        ("operations of a batch", "limits.batch_ops_max", TOO_LARGE),
        ("the body of a batch", "limits.batch_bytes_max", TOO_LARGE),
        ("values in the answer to a batch", "limits.answer_bytes_max", "further operations get 413"),
        ("items in a page of a scan", "limits.scan_page_items", "the rest is on the next page"),
        ("keys and values in a page of a scan", "limits.scan_page_bytes", "the rest is on the next page"),
        ("requests in one `/v1/requests`; leases in one keepalive", "limits.batch_ops_max", TOO_LARGE),
        ("those of the requests that run at once", "ports.http.requests:RUNNING_MAX", "the others wait"),
        ("running scans, in each of 3 lines", "service.keys.scans:RUNNING_MAX", "more wait"),
        (
            "far links' multiple of that, and of sorting writes",
            "service.backend:DISTANCE_FACTOR_MAX",
            "more wait",
        ),
        ("a body that has no limit of its own here", "ports.http.dispatch:BODY_BYTES_MAX", TOO_LARGE),
        (
            "values in a body of JSON or MessagePack, plus one for every 48 of its bytes",
            "base.encoding.value_count:VALUES_MAX",
            f"{TOO_LARGE}; see [what counts](http.md#values-in-a-body)",
        ),
        (
            "the same in `/v1/redis/{database}/undo`, in MessagePack",
            "ports.redis.undo_route:PACKED_VALUES_MAX",
            TOO_LARGE,
        ),
        (
            "a chunk's size line, or a trailer field",
            "base.http.body:LINE_BYTES_MAX",
            "the connection is closed",
        ),
        (
            "an integer, such as a counter or a revision",
            "base.encoding.api:INT64_MIN base.encoding.api:INT64_MAX",
            "400; 409 `out-of-range` for a sum",
        ),
        (
            "keys that a range delete removes in one step",
            "store.kv.mvcc:RANGE_KEYS_MAX",
            "the rest go at later revisions",
        ),
        ("their size", "store.kv.mvcc:RANGE_BYTES_MAX", "the rest go at later revisions"),
        ("characters of an `Idempotency-Key`", "base.encoding.api:IDEMPOTENCY_KEY_CHARS_MAX", INVALID),
        ("characters of a `KV-Session`", "base.encoding.api:SESSION_CHARS_MAX", INVALID),
        (
            "characters of a `KV-Request-Id`",
            "base.encoding.api:REQUEST_ID_CHARS_MAX",
            "the node chooses the id",
        ),
    ),
    "Transactions, history and retries": (
        (
            "compares and operations of a transaction. A key that its function reads or scans is a compare",
            "limits.txn_ops_max",
            TOO_LARGE,
        ),
        ("the body of a transaction", "limits.txn_bytes_max", TOO_LARGE),
        ("shards of a transaction", "limits.txn_shards_max", TOO_LARGE),
        ("values that a transaction reads in one shard", "store.txn.apply:READ_BYTES_MAX", TOO_LARGE),
        (
            "busy keys at which one `transact` waits for its turn",
            "base.encoding.api:TURN_KEYS_MAX",
            "it takes no turn at further ones",
        ),
        (
            "`prev` values of a transaction in one shard",
            "store.answer_size:SHARD_ANSWER_BYTES_MAX",
            TOO_LARGE,
        ),
        (
            "stored values that a write reads before the node serves others; it may replace any amount",
            "store.slices:SLICE_BYTES",
            "it goes on in the next [slice](../internals/flow_control.md#slices)",
        ),
        ("history of a shard, in revisions", "history.revisions", "410 `compacted`"),
        ("history of a shard, in time", "history.minutes", "410 `compacted`"),
        ("history of a shard, in bytes (0: no bound)", "history.bytes", "410 `compacted`"),
        ("the time in which a write can be retried", "sessions.lifetime_s", "its result is forgotten"),
        (
            "results kept for retries, per shard",
            "sessions.bytes_max",
            f"{RESERVE}; [for one caller](http.md#writes-that-happen-once) sooner",
        ),
        (
            "sequence numbers that a session has outstanding",
            "sessions.window",
            "the oldest results are forgotten",
        ),
        (
            "values of a transaction over several shards that are kept for its retry, per shard",
            "store.txn.apply:RESULT_BYTES_MAX",
            "the result is kept without them",
        ),
        (
            "transactions over several shards that are open in one",
            "store.txn.apply:PREPARED_MAX",
            "further ones wait, then get 409 `conflict`",
        ),
        (
            "requests that wait in one shard for keys of such transactions",
            "node.replication.txn_waiters:CALLS_MAX",
            OVERLOADED,
        ),
        ("their size", "node.replication.txn_waiters:BYTES_MAX", OVERLOADED),
        (
            "forwarded reads of 8 KiB or more that wait for the link to one node",
            "node.replication.routing.held_reads:HELD_READS_MAX",
            OVERLOADED,
        ),
    ),
    "Watches, leases and locks": (
        ("keys that one watch lists", "service.keys.watch:KEYS_MAX", TOO_LARGE),
        ("the wait of a long poll", "service.keys.kv:WAIT_MS_MAX", INVALID),
        (
            "keys that `lease_info` and `kvctl lease get` show",
            "service.coordination.leases:PAGE_ITEMS",
            "`has_more_keys`, or a warning",
        ),
        ("leases in a page of their list", "service.coordination.leases:PAGE_ITEMS_MAX", INVALID),
        ("the time to live of a lock", "store.locks.ops:TTL_MS_MIN store.locks.ops:TTL_MS_MAX", INVALID),
        ("one request's wait for a lock", "store.locks.ops:WAIT_MS_MAX", INVALID),
        ("the holders and the waiters of a lock or election", "store.locks.queue:ENTRIES_MAX", OVERLOADED),
        ("the permits of a semaphore", "store.locks.ops:PERMITS_MAX", INVALID),
        ("the value of a lock or election", "store.locks.ops:VALUE_BYTES_MAX", TOO_LARGE),
        ("characters of a lease's id", "service.guard:LEASE_ID_CHARS_MAX", INVALID),
    ),
    "Work queues": (
        ("the name of a queue", "store.queues.ops:NAME_BYTES_MAX", TOO_LARGE),
        ("an item; only the disk limits their number", "limits.value_bytes_max", TOO_LARGE),
        ("the time to live of a hold", "store.queues.ops:TTL_MS_MIN store.queues.ops:TTL_MS_MAX", INVALID),
        ("the delay of an item that is given back", "store.queues.ops:DELAY_MS_MAX", INVALID),
        ("the delay of a put", "store.queues.ops:PUT_DELAY_MS_MAX", INVALID),
        ("`max_deliveries`", "store.queues.ops:DELIVERIES_MAX", INVALID),
        ("characters of a job's error", "store.queues.ops:ERROR_CHARS_MAX", "it is cut"),
        ("items that one request puts, acknowledges or takes", "store.queues.ops:ITEMS_MAX", TOO_LARGE),
        ("the size of those that it takes", "store.queues.ops:TAKEN_BYTES_MAX", "it takes no further item"),
        (
            "held items that a page looks at",
            "store.queues.queries:HOLDS_SEARCHED_MAX",
            "the next page has more",
        ),
        (
            "waiting, running, delayed or dead items in a page",
            "store.queues.queries:ITEMS_LISTED_MAX",
            "the next page has more",
        ),
        ("their size", "store.queues.queries:LISTED_BYTES_MAX", "the next page has more"),
        ("characters of a schedule's name", "service.coordination.schedules:NAME_CHARS_MAX", INVALID),
        (
            "its interval",
            "service.coordination.slots:EVERY_S_MIN service.coordination.slots:EVERY_S_MAX",
            INVALID,
        ),
        ("characters of its cron expression", "service.coordination.slots:CRON_CHARS_MAX", INVALID),
        (
            "how far its last slot may be ahead of a node's clock",
            "service.coordination.schedules:AHEAD_S_MAX",
            "412 `precondition-failed`",
        ),
        (
            "schedules in a page of their list",
            "service.coordination.schedules:LISTED_MAX",
            "the next page has more",
        ),
        ("one request's wait for an item", "service.coordination.queue_takes:WAIT_MS_MAX", INVALID),
        ("takes that wait at a node", "limits.waiting_reads_max", OVERLOADED),
        (
            "queues in a page of their list",
            "service.coordination.queues:LISTED_MAX",
            "the next page has more",
        ),
        (
            "items that have come back, in the count of those that wait",
            "service.coordination.queues:RETURNED_COUNTED_MAX",
            "the rest count as held",
        ),
        (
            "the same in a node's metrics, shared by its queues",
            "node.telemetry.queues:RETURNED_COUNTED_MAX",
            "the rest count as held",
        ),
        (
            "held items that a node's metrics look at",
            "node.telemetry.queues:HOLDS_COUNTED_MAX",
            "those that end last are `uncounted`",
        ),
        ("queues in a node's metrics", "node.telemetry.queues:REPORTED_MAX", "the smallest are left out"),
        (
            "queues among which it chooses these",
            "node.telemetry.queues:SEEN_MAX",
            "the last names of each shard are left out",
        ),
    ),
    "Nodes and clusters": (
        ("connections of a node, on all client ports", "limits.connections_max", CROWDED),
        ("connections from one address", "limits.connections_per_address_max", CROWDED),
        ("the time that an HTTP connection is idle", "timeouts.idle_s", "it is closed"),
        ("watches of a node, with those of the etcd port", "limits.watchers_max", RESERVE),
        (
            "unread log lines, also of a gateway",
            "base.runtime.log_lines:WAITING_BYTES_MAX",
            "further ones are dropped and counted",
        ),
        ("waiting reads of a node", "limits.waiting_reads_max", OVERLOADED),
        (
            "requests above 16 KiB in a node's memory, by default",
            "base.budget:BYTES_MAX",
            f"they wait unread, and then get {OVERLOADED}",
        ),
        ("the same, if this is not 0", "limits.requests_bytes_max", "the same"),
        (
            "that default budget, of which unsent answers to forwarded writes may take 3/4",
            "base.budget:BYTES_MAX",
            "further answers are lost, and their writes get 504 `outcome-unknown`",
        ),
        (
            "committed entries that a node has yet to apply",
            "node.replication.unapplied:BYTES_MAX",
            "above an equal share, a follower takes no entries, "
            "but only above the budget of the kept log if that is more",
        ),
        (
            "unapplied writes in the logs of the shards that a node leads, plus one for each shard",
            "node.flow.write_queue:LOG_BYTES_MAX",
            "the others wait in the shard's [write queue](../operations/troubleshoot.md#overload)",
        ),
        ("the time that a leader needs to apply them", "node.flow.write_queue:WORK_S", "the others wait"),
        ("writes in a write queue", "limits.shard_queue_ops_max", OVERLOADED),
        (
            "their size, beyond the first 32 MiB",
            "limits.shard_queue_bytes_max",
            f"{OVERLOADED}. Redis clients wait, and get `TRYAGAIN` at four times the sum",
        ),
        (
            "the wait there of a transaction across shards, which locks other keys meanwhile",
            "node.flow.rules:PREPARE_WAIT_S_MAX",
            OVERLOADED,
        ),
        (
            "[load shedding](../operations/troubleshoot.md#overload) after the last write that was too late",
            "node.flow.shedding:LASTS_S_MAX",
            "it ends",
        ),
        ("writes that wait for a sync of their shard's log", "limits.shard_queue_ops_max", OVERLOADED),
        ("their size", "limits.shard_queue_bytes_max", OVERLOADED),
        ("the log entry of one write", "node.settings_of:ENTRY_BYTES_MAX", TOO_LARGE),
        ("unsent responses of a node", "limits.answers_bytes_max", "large responses get 429"),
        (
            "free disk space, at least",
            "storage.free_bytes_min",
            "without a majority that has room, writes that add data get 507 `disk-full`",
        ),
        (
            "old log that a node keeps for members that are behind",
            "storage.kept_log_bytes_max",
            "the oldest is deleted, and a member that needs it gets a snapshot",
        ),
        ("the id of a backup", "store.restore.ops:BACKUP_ID_BYTES_MAX", "400 `invalid-argument`"),
        (
            "timelines that a shard remembers",
            "store.stream.timelines:TIMELINES_MAX",
            "a backup or mirror on an older one needs a new full copy",
        ),
        (
            "continuous backups and mirrors",
            "node.backup.change_readers:CHANGE_READERS_MAX",
            "400 `invalid-argument`",
        ),
        ("cores of a machine", "base.config.settings:CORES_MAX", "the setting is refused"),
        ("those that `cores: auto` uses", "base.config.settings:AUTO_CORES_MAX", "the others stay idle"),
        (
            "the time for which one of their nodes may be frozen",
            "server.supervisor:FROZEN_S_MAX",
            "it is restarted",
        ),
        ("the time for which one of their nodes may hang", "server.supervisor:HUNG_S_MAX", "it is restarted"),
        ("replicas of a shard", "base.config.settings:REPLICATION_MAX", "the setting is refused"),
        ("users, roles and tokens together", "rules.access.directory:BYTES_MAX", TOO_LARGE),
        (
            "removed user names that are remembered",
            "rules.access.directory:REMOVED_MAX",
            "every new user needs its certificates admitted",
        ),
        ("grants of a role", "rules.access.directory:GRANTS_MAX", TOO_LARGE),
        (
            "small partial bodies of all HTTP connections",
            "base.http.server:HttpLimits.buffered_bytes_max",
            "the slowest sender is dropped",
        ),
        (
            "unread responses of all HTTP connections",
            "base.http.server:HttpLimits.unread_bytes_max",
            "the slowest reader is dropped",
        ),
        (
            "the time to read 64 KiB of a response",
            "base.http.server:HttpLimits.write_s",
            "the connection is closed",
        ),
        ("pipelined requests of a connection", "base.http.server:HttpLimits.pipeline_max", "the others wait"),
        (
            "free disk space after a replica has been copied, at least",
            "node.snapshots.receiver:FREE_BYTES_MIN",
            "the copy is not fetched",
        ),
        ("the time that a write to the log hangs", "timeouts.disk_dead_s", "the node exits"),
        ("the time for running requests at a stop", "timeouts.stop_s", "they are cut off"),
        ("the time between a backup's keepalives", "service.backup.full:PIN_MS", "410 `compacted`"),
        (
            "the absence of a continuous backup or mirror, if the history is shorter",
            "service.backup.changes:PIN_MS",
            "it begins a new full copy",
        ),
        (
            "the full copy of a continuous backup or mirror",
            "backup_format.reader:COPY_S_MAX",
            "the changes since its start are no longer kept for it",
        ),
        (
            "the time from a cut to the `--at` that takes it",
            "backup_format.change_files:GAP_MS_MAX",
            "exit code 7",
        ),
        ("shards", "placement.hashing:SHARDS_MAX", "the number is refused"),
        (
            "shards with `shards: auto`",
            "base.config.auto_shards:AUTO_SHARDS_MIN base.config.auto_shards:AUTO_SHARDS_MAX",
            "they split no further",
        ),
        ("replicas that move at a time", "placement.moves_max", "the others wait"),
        (
            "leaderships that leave sick nodes in a second",
            "node.meta.steering:TRANSFERS_MAX",
            "the others wait",
        ),
        (
            "the delay before leaders return to a node",
            "placement.scores:DELAY_S_MAX",
            "it stops doubling",
        ),
        (
            "a node's `weight` times `virtual_nodes`",
            "base.config.checks:RING_POINTS_MAX",
            "the setting is refused",
        ),
        ("characters of the name of a user or role", "rules.access.tokens:USER_CHARS_MAX", INVALID),
        (
            "kinds of refused requests that `/v1/auth` lists",
            "node.meta.refusals:GROUPS_MAX",
            "the others are counted together",
        ),
        (
            "audit lines that a node remembers",
            "node.telemetry.audit:KEPT_LINES_MAX",
            "the oldest of the commonest action and user goes",
        ),
        ("characters of a fact in `kvctl audit`", "node.telemetry.audit:FACT_CHARS_MAX", "it is cut"),
        (
            "audit lines of one caller and action in 10 s",
            "node.telemetry.audit:BURST_LINES_MAX",
            "further deletes and failures are counted together",
        ),
    ),
    "Quotas, hot keys and slow requests": (
        ("quotas of a cluster", "node.quotas.record:QUOTAS_MAX", TOO_LARGE),
        ("a quota's name", "node.quotas.record:NAME_CHARS_MAX", INVALID),
        ("a quota's prefix", "node.quotas.record:PREFIX_CHARS_MAX", INVALID),
        ("prefixes in `/v1/usage`", "service.cluster.quotas:GROUPS_MAX", "the smaller ones are left out"),
        (
            "prefixes that it tells apart",
            "service.cluster.quotas:KEPT_GROUPS_MAX",
            "small ones are counted too low",
        ),
        ("such requests at once on a node", "service.cluster.quotas:WALKS_MAX", OVERLOADED),
        (
            "hot keys, and slow requests, in `/v1/activity`",
            "service.cluster.activity:ROWS_MAX",
            "the rest is left out",
        ),
        (
            "subjects of a policy in its `rejections`",
            "service.cluster.activity:SUBJECTS_MAX",
            "the rest is left out",
        ),
        (
            "rejected subjects that a node tells apart in a minute",
            "node.telemetry.rejections:SUBJECTS_MAX",
            "the rest counts only for its policy",
        ),
        ("such a subject", "node.telemetry.rejections:SUBJECT_BYTES_MAX", "it is cut"),
        ("a key in these lists", "node.telemetry.activity:KEY_BYTES_MAX", "it is cut"),
        ("the age of a slow request", "node.telemetry.activity:SLOW_AGE_S_MAX", "it is forgotten"),
        (
            "commands of a MULTI, and keys of a Redis command, that count as hot keys",
            "ports.redis.resp.pipeline:SAMPLED_MAX",
            "the rest is not counted",
        ),
    ),
    "Rate limits": (
        ("policies", "limits.policies_max", TOO_LARGE),
        ("a rate", "rules.limits.limit:RATE_MAX", INVALID),
        ("the rate of a sliding log", "rules.limits.policy:LOG_RATE_MAX", INVALID),
        ("a period", "rules.limits.limit:PERIOD_MS_MAX", INVALID),
        ("endpoints of a policy", "rules.limits.policy:ENDPOINTS_MAX", INVALID),
        ("characters of an endpoint's pattern", "rules.patterns:PATTERN_CHARS_MAX", INVALID),
        ("rates by caller in a policy", "rules.limits.policy:RATES_MAX", INVALID),
        (
            "the counters of a policy",
            "limits.policy_bytes_max",
            "the least charged are evicted; see `on_full`",
        ),
        ("limits that a check brings itself", "extensions.limits.policies:OWN_LIMITS_MAX", INVALID),
        ("checks of one request", "limits.checks_max", TOO_LARGE),
        ("the body of `check`, `peek`, `reset` and `allowances`", "limits.check_bytes_max", TOO_LARGE),
        ("counters that one request charges", "limits.check_counters_max", TOO_LARGE),
        (
            "a request's checks times all policies' patterns; an endpoint counts once per 128 characters",
            "limits.check_patterns_max",
            TOO_LARGE,
        ),
        (
            "the cost of a check against a sliding log",
            "rules.limits.policy:LOG_COST_MAX",
            "400 `cost-too-high`",
        ),
        ("a bucket's `burst`, as time at its rate, at least", "rules.limits.policy:BURST_MS_MIN", INVALID),
        ("the life of an allowance", "rules.limits.allowance:LIFE_MS_MAX", "its rest is not spent"),
        (
            "characters of a user or other identity",
            "rules.limits.subject:NAME_CHARS_MAX",
            "it is counted by its hash",
        ),
    ),
    "Caches, experiments and documents": (
        ("shared caches", "limits.caches_max", TOO_LARGE),
        ("entries of all shared caches, per node", "limits.cache_bytes_max", "entries are evicted"),
        (
            "cache keys that a node deletes during one load",
            "extensions.caches.pools:DELETES_MAX",
            "the loaded value is not stored",
        ),
        (
            "one load of a replicated or near cache",
            "apps.caches.markers:LOAD_S_MAX",
            "the loaded value is not stored",
        ),
        ("experiments", "limits.experiments_max", TOO_LARGE),
        ("variants of an experiment", "rules.experiments.document:VARIANTS_MAX", INVALID),
        ("conditions in all rules of an experiment", "rules.experiments.document:CONDITIONS_MAX", INVALID),
        ("values of a condition; forced users", "rules.experiments.document:VALUES_MAX", INVALID),
        (
            "`targetingKey` times the number of experiments, if all are evaluated",
            "limits.evaluation_bytes_max",
            "400 `INVALID_CONTEXT`",
        ),
        ("one document: a policy, a cache or an experiment", "limits.value_bytes_max", TOO_LARGE),
        ("all documents of one kind", "limits.documents_bytes_max", TOO_LARGE),
        ("the nesting of a document", "limits.document_depth_max", INVALID),
        (
            "lists and objects in a document, or in a request with checks",
            "limits.body_objects_max",
            TOO_LARGE,
        ),
        (
            "the capacity of a cache, in bytes",
            "rules.caches.definition:CAPACITY_MIN rules.caches.definition:CAPACITY_MAX",
            INVALID,
        ),
        ("the `ttl` of a cache", "rules.caches.definition:TTL_MS_MAX", INVALID),
        ("the weight of a variant", "rules.experiments.document:WEIGHT_MAX", INVALID),
        (
            "characters of the name of a variant or attribute",
            "rules.experiments.document:NAME_CHARS_MAX",
            INVALID,
        ),
        (
            "characters of a version in a condition",
            "rules.experiments.versions:VERSION_CHARS_MAX",
            "it is not taken for a version",
        ),
        ("characters of a document's name", "rules.documents:NAME_CHARS_MAX", INVALID),
        (
            "the nesting of a stored document",
            "ports.http.documents:SHOWN_DEPTH_MAX",
            "it is shown as an error",
        ),
    ),
    "The etcd port": (
        ("a request; `limits.value_bytes_max` does not apply", "etcd.request_bytes_max", "an error"),
        ("compares, or operations of one branch", "etcd.txn_ops_max", "an error"),
        ("all compares and operations of nested transactions", "store.etcd.tree:PARTS_MAX", "an error"),
        ("the nesting of transactions", "store.etcd.tree:DEPTH_MAX", "an error"),
        (
            "objects, lists and their items in a JSON body",
            "ports.etcd.transport.json_messages:VALUES_MAX",
            "an error",
        ),
        (
            "fields of the messages that hold other messages, in a gRPC request above 128 KiB",
            "ports.etcd.api.parsing:FIELDS_MAX",
            "an error",
        ),
        ("the nesting of a JSON body", "ports.etcd.transport.json_messages:DEPTH_MAX", "an error"),
        (
            "the metadata of a gRPC call",
            "limits.header_bytes_max",
            "an error; beyond twice as much, the connection is closed",
        ),
        ("the time to send a gRPC message", "timeouts.body_s", ENDED),
        ("the time of a write, and of each wait of a read for its shard", "timeouts.request_s", ENDED),
        ("the time of a read, if its client allows so much", "ports.etcd.service.reading:READ_S_MAX", ENDED),
        ("the wait of a request above 64 KiB for memory", "ports.etcd.dispatch:LARGE_WAIT_S_MAX", "an error"),
        ("large reads that a node runs at once", "ports.etcd.service.reading:RUNNING_MAX", "the others wait"),
        (
            "the answer to a Range that is sorted, in a Txn, or sent as JSON",
            "etcd.answer_bytes_max",
            "an error",
        ),
        ("its keys; more if that setting is raised", "ports.etcd.service.ranges:KEYS_MAX", "an error"),
        (
            "the answer to any other Range",
            "ports.etcd.handlers.kv:MESSAGE_BYTES_MAX",
            "an error; use RangeStream",
        ),
        (
            "requests and unread answers of a node; at least twice `etcd.answer_bytes_max`",
            "limits.answers_bytes_max",
            "reads and watches wait; then the largest calls end with status 14",
        ),
        (
            "the time that a watch or an answer stays unread while memory is short",
            "ports.etcd.transport.http2:CROWDED_WRITE_S",
            ENDED,
        ),
        ("keys that one request deletes", "store.etcd.evaluation:LARGE_DELETED_KEYS_MAX", "an error"),
        ("the names of these keys", "store.etcd.evaluation:DELETED_NAME_BYTES_MAX", "an error"),
        (
            "the time of a request that deletes a range",
            "ports.etcd.service.keys:RANGE_DELETE_S_MAX",
            "status 14; the keys may still be deleted",
        ),
        (
            "keys that a request that writes, or the compares of any, may read, replace or return",
            "store.etcd.evaluation:READ_KEYS_MAX",
            "an error",
        ),
        (
            "their names, and the values that it returns, sorts, filters or copies",
            "store.etcd.evaluation:READ_BYTES_MAX",
            "an error",
        ),
        (
            "values that a write only compares, replaces or deletes; in a read, they count in the row above",
            "store.etcd.evaluation:VISITED_BYTES_MAX",
            "an error",
        ),
        (
            "`prev_kv` values of one revision in a watch",
            "node.watch.tail:PREV_BYTES_MAX",
            "further events have none",
        ),
        ("history if no client compacts, in revisions", "etcd.history_revisions", "it is compacted"),
        ("history if no client compacts, in time", "etcd.history_minutes", "it is compacted"),
        ("the TTL of a lease, at least", "ports.etcd.service.leases:TTL_S_MIN", "a shorter one is raised"),
        ("the TTL of a lease, at most", "limits.ttl_ms_max", "an error"),
        ("keys that a lease's end deletes at once", "store.etcd.leases:KEYS_MAX", "the rest go later"),
        ("their size", "store.etcd.leases:BYTES_MAX", "the rest go later"),
        (
            "calls of a connection, beside its streams, Locks and Campaigns",
            "ports.etcd.transport.http2:STREAMS_MAX",
            "the client waits for one to end",
        ),
        (
            "frames that lead to no answer, at once",
            "ports.etcd.transport.frame_meter:CREDIT_MAX",
            "the connection is closed",
        ),
        (
            "keepalives of a stream that are renewed together",
            "ports.etcd.handlers.leases:RENEWALS_MAX",
            "the others wait",
        ),
        (
            "unanswered progress requests of a stream",
            "ports.etcd.service.watches:PROGRESS_REQUESTS_MAX",
            "the oldest get no answer of their own",
        ),
        (
            "the time without a leader, for a stream that requires one",
            "ports.etcd.service.space:LEADERLESS_S",
            ENDED,
        ),
        (
            "running writes that sort one range",
            "ports.etcd.service.sorting_writes:RUNNING_MAX",
            "more wait; other writes pass",
        ),
        ("streams, Locks and Campaigns of a node", "ports.etcd.dispatch:OPEN_ENDED_MAX", "an error"),
        ("a frame of HTTP/2", "ports.etcd.transport.frames:FRAME_BYTES_MAX", "the connection is closed"),
    ),
    "The Redis port": (
        ("a command, MULTI or script; a string; all messages of one", "redis.write_bytes_max", REFUSED),
        ("the names of the keys that it reads, its writes and its reply", "redis.command_bytes_max", REFUSED),
        ("the same in database 16", "ports.redis.service.execution.executor:COMMAND_BYTES_MAX", REFUSED),
        ("records that it writes", "ports.redis.engine.database:LARGE_RECORDS_MAX", REFUSED),
        ("the same in database 16", "ports.redis.engine.database:WRITTEN_RECORDS_MAX", REFUSED),
        ("its reply in database 16", "redis.reply_bytes_max", REFUSED),
        ("strings in a reply", "ports.redis.engine.database:REPLY_STRINGS_MAX", REFUSED),
        ("its time if it writes, with the wait for its turn", "timeouts.request_s", REFUSED),
        (
            "the same after its connection was reset; a plain close may still expect the reply",
            "ports.redis.service.leader.group_commit:ABANDONED_S_MAX",
            "it is undone",
        ),
        (
            "its time if it only reads, unless `timeouts.request_s` is longer",
            "ports.redis.service.routing:READ_S_MAX",
            REFUSED,
        ),
        (
            "the same at a node without the shard, or after the client has closed its half",
            "timeouts.request_s",
            REFUSED,
        ),
        (
            "words of the options of `SET`, `GETEX`, `EXPIRE`, `COPY`, `SORT`, the scans and the like",
            "ports.redis.engine.arguments:OPTION_WORDS_MAX",
            REFUSED,
        ),
        (
            "the elements and weights of a `SORT`; each element, and each `GET` for it, adds 160 bytes",
            "ports.redis.engine.commands.sorting:SORTED_BYTES_MAX",
            REFUSED,
        ),
        ("a string of `LCS`", "ports.redis.engine.subsequences:STRING_BYTES_MAX", REFUSED),
        ("the product of the two lengths", "ports.redis.engine.subsequences:CELLS_MAX", REFUSED),
        (
            "keys that a blocking command waits for",
            "ports.redis.service.execution.executor:WAITED_KEYS_MAX",
            REFUSED,
        ),
        ("blocked commands of a shard", "limits.waiting_reads_max", "`TRYAGAIN`"),
        (
            "their memory, with about 1 KiB for each key",
            "ports.redis.service.leader.pending:WAITERS_BYTES_MAX",
            "`TRYAGAIN`",
        ),
        (
            "a node's time to confirm a blocked client",
            "ports.redis.service.leader.confirmations:CONFIRM_S_MAX",
            "the next waiter is served first",
        ),
        (
            "groups of writes that wait at a shard's leader",
            "ports.redis.service.leader.sequencer:QUEUE_REQUESTS_MAX",
            "`TRYAGAIN`",
        ),
        ("their size", "ports.redis.service.leader.sequencer:QUEUE_BYTES_MAX", "`TRYAGAIN`"),
        (
            "keys of a command or MULTI in database 16, and commands of a MULTI",
            "limits.batch_ops_max",
            REFUSED,
        ),
        (
            "cursors of `SCAN` in database 16, per node",
            "ports.redis.service.origin.native_scans:CURSORS_MAX",
            "the oldest becomes invalid",
        ),
        (
            "keys in a page of `/v1/redis`",
            "ports.redis.service.browsing:ROWS_MAX",
            "the rest is on the next page",
        ),
        (
            "keys that it compares",
            "ports.redis.service.browsing:MATCHED_KEYS_MAX",
            "the rest is on the next page",
        ),
        ("a string that it shows", "ports.redis.service.browsing:STRING_BYTES_MAX", "it is cut"),
        (
            "a member, field or value that it shows",
            "ports.redis.service.browsing:PART_BYTES_MAX",
            "it is cut",
        ),
        (
            "id, fields and values of an entry that it shows",
            "ports.redis.service.browsing:PARTS_MAX",
            "it is cut",
        ),
        ("the same with `member`", "ports.redis.service.browsing:WHOLE_PARTS_MAX", "it is cut"),
        ("names in `INFO`, `CONFIG GET` or `COMMAND`", "ports.redis.resp.server:NAMES_MAX", REFUSED),
        (
            "the age of INFO's key counts, plus 1 s for every 5,000 keys",
            "ports.redis.service.key_counts:AGE_S_MAX",
            "the next `INFO` counts again",
        ),
        (
            "keys of a database whose TTLs each `INFO keyspace` counts",
            "ports.redis.service.key_counts:REREAD_KEYS_MAX",
            "`expires` and `avg_ttl` may have that age",
        ),
        ("INFO's wait for them", "ports.redis.service.key_counts:WAIT_S_MAX", "it shows the last counts"),
        ("entries of a node's `SLOWLOG`", "ports.redis.resp.slow_log:ENTRIES_MAX", "the oldest is dropped"),
        ("words of each", "ports.redis.resp.slow_log:WORDS_MAX", "the others are counted"),
        ("each of these words", "ports.redis.resp.slow_log:WORD_BYTES_MAX", "it is cut"),
        ("the name of a client or its library", "ports.redis.resp.client_commands:LABEL_BYTES_MAX", REFUSED),
        (
            "a floating-point number, as text",
            "ports.redis.engine.arguments:FLOAT_BYTES_MAX",
            "it is not a valid float",
        ),
        (
            "words of a command before `AUTH`",
            "ports.redis.engine.requests:UNTRUSTED_ARGUMENTS_MAX",
            "the connection is closed",
        ),
        ("each of them", "ports.redis.engine.requests:UNTRUSTED_BULK_BYTES_MAX", "the connection is closed"),
        (
            "the announced length of any word",
            "ports.redis.engine.requests:BULK_BYTES_MAX",
            "the connection is closed",
        ),
        (
            "a field of a hash, a member of a set, the name of a consumer or its group",
            "ports.redis.engine.database:MEMBER_BYTES_MAX",
            REFUSED,
        ),
        ("a pattern", "ports.redis.engine.globs:PATTERN_BYTES_MAX", REFUSED),
        ("an inline command", "ports.redis.engine.requests:LINE_BYTES_MAX", "the connection is closed"),
        (
            "input behind a blocking command",
            "ports.redis.resp.connection:BACKLOG_BYTES_MAX",
            "the connection is closed",
        ),
        ("a script's time in Lua; with its commands, if you set the limit", "redis.script_ms_max", REFUSED),
        ("a script's memory", "redis.script_bytes_max", REFUSED),
        (
            "a script's first line, if it begins with `#!`",
            "ports.redis.engine.commands.scripts:_SHEBANG_BYTES_MAX",
            "it is invalid",
        ),
        ("lines that a script logs", "ports.redis.lua.frames:LOG_LINES_MAX", "the others are dropped"),
        (
            "stored scripts",
            "ports.redis.engine.stored_scripts:SCRIPTS_MAX",
            "the oldest is forgotten: `NOSCRIPT`",
        ),
        (
            "commits with messages, in each database, that a waiting `SUBSCRIBE` catches up on",
            "ports.redis.service.publications:COMMITS_MAX",
            "it begins after the older ones",
        ),
        ("subscribed patterns of a node", "ports.redis.service.subscriptions:PATTERNS_MAX", REFUSED),
        ("all subscriptions of a node", "ports.redis.service.subscriptions:HELD_BYTES_MAX", REFUSED),
        (
            "messages that a subscriber has not read",
            "ports.redis.resp.pubsub:UNSENT_BYTES_MAX",
            "it is disconnected",
        ),
        (
            "databases, beside the one with the keys of the HTTP API",
            "rules.access.grants:REDIS_DATABASES",
            "`SELECT` fails",
        ),
        (
            "an integer",
            "ports.redis.engine.arguments:INTEGER_MIN ports.redis.engine.arguments:INTEGER_MAX",
            "an error, as in Redis",
        ),
        ("a script's call of a command", "ports.redis.lua.sandbox:CALL_BYTES_MAX", "an error"),
    ),
    "The gateway": (
        ("connections of callers, per worker", "gateway.server:CONNECTIONS_MAX", CROWDED),
        ("a request body that is buffered", "gateway.steps.body:HELD_BYTES_MAX", "it is streamed"),
        ("characters of a JSON Web Token", "gateway.steps.jwt:TOKEN_CHARS_MAX", "401"),
        ("routes of a token", "gateway.tokens:ROUTES_MAX", "the token is not created"),
        ("characters of a token's name", "gateway.token_names:NAME_CHARS_MAX", "the token is not created"),
        ("characters of a token's tier", "gateway.tokens:TIER_CHARS_MAX", "the token is not created"),
        ("characters of an imported key, at least", "gateway.tokens:SECRET_CHARS_MIN", "it is not imported"),
        ("the head of a backend's response", "gateway.backends.connection:HEAD_BYTES_MAX", "502"),
        ("a section of a page", "gateway.own_requests:ANSWER_BYTES_MAX", "the section fails"),
        (
            "a response that is stored for an `Idempotency-Key`",
            "gateway.steps.idempotency:ANSWER_BYTES_MAX",
            "a retry gets 409 `not-replayable`",
        ),
        (
            "stored responses per caller and day",
            "gateway.idempotent_answers:DAY_BYTES_MAX",
            "new keys get 429",
        ),
        ("streamed uploads in a backend's queue", "gateway.steps.queue:UPLOADS_MAX", "503 `shed`"),
        ("workers", "gateway.__main__:WORKERS_MAX", "the option is refused"),
        (
            "all buffered request bodies of a worker",
            "gateway.steps.body:ALL_HELD_BYTES_MAX",
            "further ones are streamed",
        ),
        (
            "attempts of a request at backends",
            "gateway.steps.proxy:ATTEMPTS_MAX",
            "the last failure is the answer",
        ),
        (
            "look-ups of new tokens from one address at once",
            "gateway.steps.lookups:AT_ONCE_MAX",
            "the others wait, for up to a minute. It grows from ten once they wait 5 s",
        ),
        (
            "the time that a response is stored for a retry",
            "gateway.idempotent_answers:RETENTION_S",
            "the request runs again",
        ),
        (
            "lines of the access log that wait to be written",
            "gateway.monitoring.access_log:WAITING_MAX",
            "further ones are dropped",
        ),
        ("a backend's `queue.wait`", "gateway.settings:QUEUE_WAIT_S_MAX", "the file is invalid"),
        ("a duration in gateway.yaml", "gateway.settings:DURATION_MS_MAX", "the file is invalid"),
    ),
    "kvctl, files and the Python library": (
        ("a file for kvctl, kvstored or kvgateway", "base.user_files:FILE_BYTES_MAX", "the file is refused"),
        ("characters of a number in YAML", "base.config.yaml_text:NUMBER_CHARS_MAX", "the file is invalid"),
        ("the nesting of a YAML file", "base.config.yaml_text:DEPTH_MAX", "the file is invalid"),
        ("what its aliases stand for", "base.config.yaml_text:ALIASED_BYTES_MAX", "the file is invalid"),
        ("a duration among kvctl's options", "cli.global_settings:DURATION_S_MAX", "the option is refused"),
        ("`--expires` of a gateway's token", "cli.apps.gateway:EXPIRES_MS_MAX", "the option is refused"),
        (
            "characters of a certificate's name",
            "cli.security.authority:COMMON_NAME_CHARS_MAX",
            "it is not issued",
        ),
        ("a line for `kvctl import`", "cli.keys.export:LINE_BYTES_MAX", "the import fails"),
        (
            "attempts of `kvctl import` at a Redis key that changes",
            "cli.keys.redis_copy.copying:COPIES_MAX",
            "the key is left out",
        ),
        (
            "one reply of that Redis, such as a stream's groups",
            "cli.keys.redis_copy.connection:REPLIES_BYTES_MAX",
            "it asks for less, or the key is left out",
        ),
        (
            "keys in its `left_out`",
            "cli.keys.redis_copy.copying:LISTED_MAX",
            "the rest is named only on stderr",
        ),
        (
            "keys of each kind that its comparison names",
            "cli.keys.comparison:NAMED_MAX",
            "the rest is counted",
        ),
        (
            "other input than JSON lines for `kvctl import`",
            "cli.keys.json_input:BYTES_MAX",
            "the import fails",
        ),
        (
            "the time to live of an imported key, at least",
            "cli.keys.item_lines:TTL_MS_MIN",
            "a shorter one is raised",
        ),
        (
            "operations of a client's batch in one request",
            "client.batch:BATCH_OPS_MAX",
            "it is sent in parts",
        ),
        ("their size", "client.batch:BATCH_BYTES_MAX", "it is sent in parts"),
        (
            "a line of a watch that a client reads",
            "client.watching:LINE_BYTES_MAX",
            "the stream counts as broken",
        ),
        (
            "a client's wait for a lock during an outage",
            "client.transport.place:WAIT_S_MAX",
            "it raises after its `timeout`",
        ),
        (
            "such a wait while the store refuses writes",
            "client.transport.place:UNWRITABLE_S_MAX",
            "it raises the refusal",
        ),
        (
            "the silence of a waiter that polls, if its TTL is longer",
            "store.locks.queue:SPAN_MS_MAX",
            "it loses its place",
        ),
        (
            "the counters of a local `Limiter`, by default",
            "apps.limits.limiter:BYTES_MAX",
            "counters are evicted",
        ),
        ("its `bytes_max`, at least", "apps.limits.limiter:BYTES_MAX_LEAST", "`InvalidArgument`"),
        (
            "local counters of a policy during an outage",
            "apps.limits.shared_limits:OUTAGE_BYTES_MAX",
            "counters are evicted",
        ),
        (
            "defaults that `forget` tries behind a decorator",
            "apps.caches.functions:DEFAULTS_MAX",
            "`TypeError`",
        ),
        ("a file with a program's saved documents", "apps.document_file:BYTES_MAX", "it is not used"),
        (
            "exposures that `exposure_once` remembers",
            "apps.flags.exposures:REPORTED_MAX",
            "the oldest is reported again",
        ),
        (
            "running calls of an `async def` `on_exposure`",
            "apps.flags.exposures:EXPOSURES_MAX",
            "the exposure is logged as lost",
        ),
        ("the start of a node in `kvstore.testing`", "testing.cluster:READY_S_MAX", "the fixture fails"),
    ),
}
LAST_WORDS = """The limits on a backend's concurrent requests, its time and a route's bodies are
[settings of the gateway](settings.md#gatewayyaml)."""


def write():
    blocks = []
    for title, rows in GROUPS.items():
        blocks += [f"## {title}", table(("what", "limit", "beyond it"), map(row_of, rows))]
    index = paragraph(" · ".join(map(link, GROUPS)))
    return page("Limits", paragraph(INTRODUCTION), index, *blocks, paragraph(LAST_WORDS))


def row_of(limit):
    what, sources, beyond = limit
    settings = ", ".join(f"`{source}`" for source in sources.split() if ":" not in source)
    value = " to ".join(map(value_of, sources.split()))
    return what, f"{value} ({settings})" if settings else value, beyond


def value_of(source):
    """The value with the unit that its name states."""
    if ":HttpLimits." in source:
        value = getattr(HttpLimits(), source.rpartition(".")[2])
    elif ":" in source:
        value = pkgutil.resolve_name(f"kvstore.{source}")
    else:
        value = attrgetter(source)(Config(cluster="any", nodes=()))
    words = source.lower().replace(":", ".").rpartition(".")[2].split("_")
    for unit, unit_ms in (("ms", 1), ("s", 1000), ("minutes", 60_000)):
        if unit in words:
            return duration(round(value * unit_ms))
    return size(value) if "bytes" in words else number(value)
