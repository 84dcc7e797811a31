"""Responses that are encoded by hand have protobuf's own bytes."""

from random import Random

from kvstore.ports.etcd.api import encoding
from kvstore.ports.etcd.api.messages import pb
from kvstore.ports.etcd.handlers.kv import key_value
from tests.support.etcd_calls import EtcdNode


def draw_number(rng, bits_max=63):
    """Often at the edge between two lengths of a varint."""
    bits = rng.randint(1, bits_max)
    return rng.choice(((1 << bits) - 1, 1 << bits - 1, rng.getrandbits(bits) or 1))


def draw_row(rng):
    key, value = rng.randbytes(draw_number(rng, 9)), rng.randbytes(draw_number(rng, 16) - 1)
    lease = rng.choice((0, 0, draw_number(rng), -1 - draw_number(rng)))
    return [key, value, draw_number(rng), draw_number(rng), draw_number(rng), lease]


def test_responses_and_events():
    rng = Random(1)
    for _ in range(500):
        rows, number = [draw_row(rng) for _ in range(rng.randrange(2))], draw_number(rng)
        kvs, inner = [key_value(*row) for row in rows], {"header": {"revision": number}}
        found, deleted = inner | {"kvs": kvs, "count": len(kvs)}, inner | {"deleted": 1}
        row, prev = draw_row(rng), rows[0] if rows else None
        event = pb.Event(kv=key_value(*row), prev_kv=prev and key_value(*prev))
        for encoded, message in (
            (encoding.range_response(rows), pb.RangeResponse(kvs=kvs, count=len(kvs))),
            (encoding.failed_txn(number, rows), pb.TxnResponse(responses=[{"response_range": found}])),
            (
                encoding.succeeded_txn(number, is_delete=False),
                pb.TxnResponse(succeeded=True, responses=[{"response_put": inner}]),
            ),
            (
                encoding.succeeded_txn(number, is_delete=True),
                pb.TxnResponse(succeeded=True, responses=[{"response_delete_range": deleted}]),
            ),
            (encoding.put_event(row, prev), pb.WatchResponse(events=[event])),
        ):
            assert encoded == message.SerializeToString()
        assert encoding.field_size(row[0]) == pb.RangeRequest(key=row[0]).ByteSize()


def test_scans():
    rng = Random(1)
    for _ in range(500):
        rows = [draw_row(rng) for _ in range(rng.randrange(5))]
        for row in rows[1:]:
            created = draw_number(rng, 30)
            row[2:5] = created, rng.choice((created, row[3])), draw_number(rng, 15)
        count = len(rows) + rng.choice((0, draw_number(rng, 30)))
        message = pb.RangeResponse(kvs=[key_value(*row) for row in rows], count=count, more=count > len(rows))
        assert b"".join(encoding.scan_response(rows, count)) == message.SerializeToString()


def test_headers_follow_the_term():
    rng, node = Random(1), EtcdNode()
    headers = node.port.headers
    for term in sorted(draw_number(rng) - 1 for _ in range(200)):
        node.view.term_of, revision = lambda _, term=term: term, draw_number(rng)
        assert headers.encoder()(revision) == pb.PutResponse(header=headers.at(revision)).SerializeToString()
