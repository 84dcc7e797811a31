"""The keys of a tablet's records. The first byte gives the kind of record.

A tablet is the database of one replica. A lease id gets a new generation number each time it is granted.

| key | record |
|---|---|
| `m` | counters and the applied position, rewritten by every apply (`records.Meta`) |
| `mc` | the Raft configuration at the applied index |
| `ml` | the replicated limits (`bounds.StoreLimits`) |
| `mr` | the state of a restore or recovery (`restore/apply.py`) |
| `mh` | the revisions that backups have pinned (`kv/compaction.py`) |
| `mb` | the same, for backups that have an id |
| `mf` | the same, for change readers |
| `mi` | the ids of the shard's history (`stream/timelines.py`) |
| `me` | how much history etcd's key space keeps (`records.KeySpace`) |
| `ms` | the shard is sealed (`records.SealRecord`) |
| `mt`, `mu` | the state of a standby's shard, and the ledger of its cuts (`standby/state.py`) |
| `mw`, `mx` | the write barrier of a switchover, and its decision (`switchover/state.py`) |
| `mo` | the shard clock at which a standby or a write barrier last ended (`queues/ops.py`) |
| `md` | the total length of the shard's outages (`outages.py`) |
| `mk` | when its latest long outages were (`outage_spans.py`) |
| `j`, `mj` | the index of queues' holds, and how far it is built (`queues/hold_index.py`) |
| `mv` | the key of the first head that may still contain a large value (`kv/large_values.py`) |
| `my` | the bound of the history in bytes, and a running total (`records.HistorySize`) |
| `V` revision, key | a large value, to which versions of the key refer |
| `g` epoch, batch, place, key | a row that a mirror has staged (`standby/apply.py`) |
| `mg`, `w` number | the list of a large Redis write's staged records, and its parts (`redis/staging.py`) |
| `ma` | the list of the pieces of stored results (`sessions.py`) |
| `x` length of session, session, sequence, index | a piece of a large Redis answer |
| `h` key | the key's head: its newest version (`records.pack_head`) |
| `c` first revision | the changes of one entry, with the replaced versions (`records.pack_change`) |
| `c` revision, ordinal | a *part* of the changes of one large revision, from that change on |
| `o` revision, key | a replaced version that is too large for its change record |
| `v` escaped key, complement of revision | a version marker (`records.MARK_EVERY`); may name a part |
| `t`, `t` number | the top and the blocks of the key index (`key_index/tree.py`) |
| `s` session | a session (`records.SessionHeader`) |
| `r` length of session, session, sequence | the stored results of one request |
| `e` due clock, session | empty; when to check whether the session has expired |
| `d` due clock, kind, subject | empty; a deadline (`deadlines.py`) |
| `q`, `u` | the queues of locks, and their claims (`locks/queue.py`) |
| `p`, `f`, `mp` | transactions, and their pause for a backup (`txn/intents.py`) |
| `a`, `b` | rate limit counters (`counters/apply.py`) |
| `l`, `k`, `n` | leases, their keys and their tombstones (`leases/apply.py`) |

Every kind needs a rule in `splits/halves.py`, which says where its records go when the shard splits. No kind
may be 0xff, because the engine deletes such keys (`engine/rocks.py`).

Numbers are 8 bytes big-endian, so that they sort. The version markers of a key sort newest first. An escaped
key has each 0x00 replaced by 0x00 0xff and ends with 0x00 0x00. This preserves the order of keys, and keeps
the markers of a key apart from those of longer keys that begin with it.
"""

from typing import Final

META: Final = b"m"
CONFIGURATION: Final = b"mc"
ETCD: Final = b"me"
LIMITS: Final = b"ml"
PINS: Final = b"mh"
NAMED_PINS: Final = b"mb"
CHANGE_READER_PINS: Final = b"mf"
TIMELINES: Final = b"mi"
PAUSE: Final = b"mp"
RESTORE: Final = b"mr"
SEAL: Final = b"ms"
STANDBY: Final = b"mt"
LEDGER: Final = b"mu"
BARRIER: Final = b"mw"
SWITCHOVER: Final = b"mx"
CLOSED_UNTIL: Final = b"mo"
OUTAGES: Final = b"md"
LONG_OUTAGES: Final = b"mk"
HOLD_INDEX_CURSOR: Final = b"mj"
SEPARATION: Final = b"mv"
HISTORY_SIZE: Final = b"my"
STAGING: Final = b"mg"
PIECE_LISTS: Final = b"ma"

VALUE: Final = b"V"
"""The prefix of the records that hold large values. It sorts before all other prefixes, and RocksDB ends a
block after a large record. So a small record never shares a block with a large value, and can be read without
loading one."""
HEAD: Final = b"h"
HEAD_END: Final = b"i"
MARKER: Final = b"v"
MARKER_END: Final = b"w"
OLD: Final = b"o"
CHANGE: Final = b"c"
CHANGE_END: Final = b"d"
SESSION: Final = b"s"
SESSION_END: Final = b"t"
RESULT: Final = b"r"
DEADLINE: Final = b"d"
DEADLINE_END: Final = b"e"
EXPIRY: Final = b"e"
EXPIRY_END: Final = b"f"
QUEUE: Final = b"q"
QUEUE_END: Final = b"r"
CLAIM: Final = b"u"
COUNTER: Final = b"a"
COUNTER_ROOM: Final = b"b"
STAGED: Final = b"g"
KEY_INDEX: Final = b"t"
HOLD_INDEX: Final = b"j"
STAGED_WRITES: Final = b"w"
ANSWER_PIECE: Final = b"x"

TXN: Final = b"p"
TXN_END: Final = b"q"
FINISHED: Final = b"f"
FINISHED_END: Final = b"g"
LEASE: Final = b"l\x00"
LEASE_END: Final = b"l\x01"
LEASE_SHARD: Final = b"l\x01"
LEASE_GENERATION: Final = b"l\x02"
ENDED_GENERATION: Final = b"l\x03"
ENDED_GENERATION_END: Final = b"l\x04"
LEASE_OWNER: Final = b"l\x05"
LEASED_KEY: Final = b"k"
LEASE_TOMBSTONE: Final = b"n"
HOME_SHARD: Final = (1 << 32) - 1
"""In the list of shards that have keys of a lease, this number stands for the shard that stores the lease
itself. A tablet does not know its own shard number."""

_ALL_ONES: Final = (1 << 64) - 1


def kind_of(record_key: bytes) -> bytes:
    """The kinds that begin with `l` or `m` have a second byte, except `m` itself."""
    return record_key[: 2 if record_key[0] in b"lm" else 1]


def number(value: int) -> bytes:
    return value.to_bytes(8, "big")


def escaped(key: bytes) -> bytes:
    return key.replace(b"\x00", b"\x00\xff") + b"\x00\x00"


def unescaped(escaped_key: bytes) -> bytes:
    return escaped_key[:-2].replace(b"\x00\xff", b"\x00")


def marker(key: bytes, revision: int) -> bytes:
    return b"v%b\x00\x00%b" % (key.replace(b"\x00", b"\x00\xff"), (_ALL_ONES - revision).to_bytes(8, "big"))


def markers_of(key: bytes) -> bytes:
    """The prefix of all version markers of `key`."""
    return MARKER + escaped(key)


def markers_end(key: bytes) -> bytes:
    return MARKER + key.replace(b"\x00", b"\x00\xff") + b"\x00\x01"


def marker_parts(record_key: bytes) -> tuple[bytes, int]:
    """Splits a version marker into key and revision."""
    return unescaped(record_key[1:-8]), _ALL_ONES - int.from_bytes(record_key[-8:], "big")


def value(revision: int, key: bytes) -> bytes:
    return VALUE + number(revision) + key


def old(revision: int, key: bytes) -> bytes:
    """Returns the record key for a large old version of `key`. `revision` is the one that replaced it."""
    return OLD + number(revision) + key


def change(first_revision: int) -> bytes:
    return CHANGE + number(first_revision)


def change_part(revision: int, ordinal: int) -> bytes:
    return change(revision) + number(ordinal)


def change_place(record_key: bytes) -> tuple[int, int | None]:
    """Parses the key of a change record into its first revision and an ordinal. If the record holds only a
    part of one large revision, the ordinal is the index of its first change within that revision. Otherwise
    it is None."""
    ordinal = record_key[9:]
    return int.from_bytes(record_key[1:9], "big"), int.from_bytes(ordinal, "big") if ordinal else None


def staged(mark: bytes, place: int, key: bytes) -> bytes:
    """The record key of a row that a mirror has staged. It ends with `key`, so that a split knows which child
    gets the row."""
    return b"g%b%b%b" % (mark, place.to_bytes(4, "big"), key)


def staged_end(mark: bytes) -> bytes:
    """A record key that sorts after all staged rows with this mark."""
    return b"g%b\xff" % mark


def staged_batch(record_key: bytes) -> int:
    return int.from_bytes(record_key[9:17], "big")


def index_block(block_id: int) -> bytes:
    return KEY_INDEX + number(block_id)


def session(session_id: bytes) -> bytes:
    return SESSION + session_id


def results_of(session_id: bytes) -> bytes:
    """The prefix of all stored results of a session."""
    return b"r%c%b" % (len(session_id), session_id)


def result(session_id: bytes, sequence: int) -> bytes:
    return results_of(session_id) + number(sequence)


def answer_pieces_of(session_id: bytes, sequence: int) -> bytes:
    return ANSWER_PIECE + result(session_id, sequence)[1:]


def answer_piece(session_id: bytes, sequence: int, index: int) -> bytes:
    return answer_pieces_of(session_id, sequence) + number(index)


def staged_writes(part: int) -> bytes:
    return STAGED_WRITES + number(part)


def expiry(due_ms: int, session_id: bytes) -> bytes:
    return EXPIRY + number(due_ms) + session_id


def expiry_parts(record_key: bytes) -> tuple[int, bytes]:
    return int.from_bytes(record_key[1:9], "big"), record_key[9:]


def queue_subject(name: bytes, rest: bytes) -> bytes:
    """Joins a lock's name and a suffix. The length prefix keeps the names apart."""
    return b"%b%b%b" % (len(name).to_bytes(2, "big"), name, rest)


def queue_subject_parts(subject: bytes) -> tuple[bytes, bytes]:
    end = 2 + int.from_bytes(subject[:2], "big")
    return subject[2:end], subject[end:]


def queue(name: bytes) -> bytes:
    """The key of the summary record of a lock's queue. It is also the prefix of the queue's entries."""
    return QUEUE + queue_subject(name, b"")


def claim_record(name: bytes, claim: bytes) -> bytes:
    return CLAIM + queue_subject(name, claim)


def counters_of(group: bytes) -> bytes:
    """The prefix of all counters of a group."""
    return b"a%c%b" % (len(group), group)


def counter_room(group: bytes) -> bytes:
    return COUNTER_ROOM + group


def lease(lease_id: bytes) -> bytes:
    return LEASE + lease_id


def lease_shards_of(generation: int) -> bytes:
    """The prefix of the registrations of shards for one generation of a lease."""
    return LEASE_SHARD + number(generation)


def lease_shard(generation: int, shard: int) -> bytes:
    return b"l\x01%b%b" % (number(generation), shard.to_bytes(4, "big"))


def ended_generation(generation: int) -> bytes:
    return ENDED_GENERATION + number(generation)


def leased_keys_of(lease_id: bytes, generation: int) -> bytes:
    """The prefix of the keys that are attached to one generation of a lease."""
    return b"k%c%b%b" % (len(lease_id), lease_id, number(generation))


def leased_key(lease_id: bytes, generation: bytes, key: bytes) -> bytes:
    return b"k%c%b%b%b" % (len(lease_id), lease_id, generation, key)


def lease_tombstone(lease_id: bytes, generation: int) -> bytes:
    return b"n%c%b%b" % (len(lease_id), lease_id, number(generation))
