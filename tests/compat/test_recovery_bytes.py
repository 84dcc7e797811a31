"""The bytes of recoveries: between releases, and on disk. The new fields are in `grown_frames.txt`."""

import msgspec

from kvstore.node.repair import doubts
from kvstore.wire import peer


def test_a_reply_of_the_third_release_has_only_copies() -> None:
    frame = "d69404289193290f919d07a46e312f3192a46e312f31a46e322f33900305cd012c29c2cd0384c2c3c3"
    [reply] = peer.decode(bytes.fromhex(frame))
    assert reply == peer.CopiesReply(15, reply.copies)
    assert [copy.has_had_children for copy in reply.copies] == [True]


def test_a_release_without_the_new_fields_reads_the_old_ones() -> None:
    class DestroyReplica(msgspec.Struct, array_like=True, tag=26):
        shard: int
        replica: str

    frame = peer.encode([peer.DestroyReplica(7, "n1/1", True)])
    assert msgspec.msgpack.decode(frame[4:], type=list[DestroyReplica]) == [DestroyReplica(7, "n1/1")]


def test_the_file_of_doubts() -> None:
    assert doubts.packed({(7, 2): 300}).hex() == "4b5644427471f54291930702cd012c"
