"""The records of the Redis port in backups and restores.

A backup has every database with its deadlines, and no published message.
"""

import msgpack
import pytest

from kvstore.ports.redis.engine import layout
from kvstore.store.redis.space import EVENT_SETTINGS
from tests.support.api_node import ApiNode
from tests.unit.ports.http.restore_calls import REVISION, done, step

DB3 = b"_redis/{db3}/"
HEADER = bytes([layout.Kind.HASH]) + (7).to_bytes(layout.ID_BYTES)
COLLECTION = [DB3 + layout.key_of(b"user"), HEADER, 60_000]
DROPPED = [DB3 + layout.dropped_key(HEADER), b"", None]
STRING = [b"_redis/{db15}/" + layout.key_of(b"name"), b"\0Ann", None]
PUBLISHED = [DB3 + layout.PUBLISHED, b"\x90", None]


def restored(*steps):
    node = ApiNode()
    restore_id = done(node, "begin", revision=REVISION)["id"]
    for rows in steps:
        done(node, "redis", restore_id, rows=rows)
    done(node, "end", restore_id)
    assert step(node, "redis", restore_id, rows=[STRING]).status == 503
    return node


def backed_up(node):
    """Maps each key to its value and to whether it has a deadline."""
    found = {}
    for shard in node.ask("POST", "/v1/backup").content["shards"]:
        target = f"/v1/backup/{shard['id']}?revision={shard['revision']}"
        page = msgpack.unpackb(node.ask("GET", target, accept="application/msgpack").body)
        found |= {key: (value, due is not None) for key, value, _, _, due in page["items"]}
    return found


def test_a_backup_has_the_records_and_their_deadlines_but_no_published_message():
    node = restored([COLLECTION, STRING, PUBLISHED], [[STRING[0], b"\0a repeated step", None]])
    assert backed_up(node) == {COLLECTION[0]: (HEADER, True), STRING[0]: (STRING[1], False)}


def test_a_backup_has_the_setting_for_key_events():
    assert backed_up(restored([[EVENT_SETTINGS[3], b"1 xE", None]])) == {EVENT_SETTINGS[3]: (b"1 xE", False)}


def test_a_collection_that_expired_during_an_earlier_attempt_does_not_return():
    assert list(backed_up(restored([DROPPED], [COLLECTION]))) == [DROPPED[0]]


@pytest.mark.parametrize(
    "row", [[b"plain", b"", None], [b"_redis/{db16}/k", b"", None], [STRING[0], b"\0", 0]]
)
def test_a_row_outside_the_redis_databases_is_refused(row):
    node = ApiNode()
    assert step(node, "redis", done(node, "begin", revision=REVISION)["id"], rows=[row]).status == 400
