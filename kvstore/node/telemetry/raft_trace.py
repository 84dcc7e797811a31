"""Writes a line of JSON for every Raft event, if `KVSTORE_RAFT_TRACE` names a file.

Tracing is off by default and then costs nothing. When it is on, each event costs one unbuffered write.
`docs/internals/raft.md` has the fields of a line.

**Order.** The lines of one node are in the order of its events. Between nodes the only order is that a
`receive` follows the `send` of the same message, which may be received several times or never. A message that
promises durable state is traced after its sync, but `append`, `vote` and `term` are traced before theirs. So
a crash can undo what the trace shows, and `restart` shows what is left.

**TLA+.** `tests/sim/stories/replication/test_raft_trace.py` replays a trace. For Ongaro's `raft.tla`, take
one shard, with each replica as a server:

| event | action |
|---|---|
| `restart` | `Restart`, which may also lose what was not synced |
| `become_candidate`, `become_leader` | `Timeout`, `BecomeLeader` |
| `send` of a `VoteRequest` | `RequestVote` |
| `send` of an `AppendRequest` or a `Heartbeat` | `AppendEntries`; a heartbeat checks no previous entry |
| `receive`, and then `become_follower` | `UpdateTerm`, and then the handler of the message |
| `append` or `commit` at a leader | `ClientRequest`, `AdvanceCommitIndex` |

The specification must allow these differences:

- A pre-vote changes nothing, and a pre-candidate is a `Follower`.
- A voter that is bound to a leader ignores the term of a vote request.
- Votes carry a commit index, which a replica adopts if it has that entry. So do the answers to forwarded
  gets, which have no `receive`.
- A configuration takes effect when it is applied.
- Messages to an earlier incarnation are dropped without a `receive`.

The trace leaves out the heartbeats between nodes, syncs, compaction, the transfer of snapshots, and what a
leader forgets of a peer whose disk is damaged.
"""

import logging
from collections.abc import Callable
from typing import IO, Any

import msgspec

from kvstore.raft.messages import Message
from kvstore.types import NodeId, ShardId

type Observer = Callable[[str, dict[str, Any]], None]
type Observe = Callable[[ShardId], Observer | None]

log = logging.getLogger(__name__)

_encode = msgspec.json.Encoder().encode


class Trace:
    """Appends the events of one node to `sink`, which must be unbuffered. If a line cannot be written
    completely, for example on a full disk, tracing stops and the node goes on."""

    def __init__(self, node: NodeId, sink: IO[bytes]) -> None:
        self._node = node
        self._sink = sink
        self._is_broken = False

    def of(self, shard: ShardId) -> Observer:
        """Return an observer for one run of a replica. `seq` counts from 1, so that gaps can be detected."""
        seq = 0

        def observe(event: str, fields: dict[str, Any]) -> None:
            nonlocal seq
            seq += 1
            line = {"node": self._node, "shard": shard, "seq": seq, "event": event}
            self._write(_encode(line | {name: _plain(value) for name, value in fields.items()}) + b"\n")

        return observe

    def _write(self, line: bytes) -> None:
        if self._is_broken:
            return
        try:
            written = self._sink.write(line)
        except OSError as error:
            self._stop(repr(error))
        else:
            if written != len(line):
                self._stop(f"{written} of {len(line)} bytes written")

    def _stop(self, reason: str) -> None:
        self._is_broken = True
        log.error("the Raft trace ends here: %s", reason)


def open_trace(path: str | None, node: NodeId) -> Observe:
    """Open the trace file, or disable tracing if `path` is empty. Raises `OSError`."""
    if not path:
        return lambda shard: None
    sink = open(path, "ab+", buffering=0)  # noqa: SIM115 - written until the process ends
    if sink.tell() > 0:
        sink.seek(-1, 2)
        if sink.read(1) != b"\n":
            # A crash cut off the last line. Start a new line, so that the next event stays readable.
            sink.write(b"\n")
    return Trace(node, sink).of


def _plain(value: Any) -> Any:
    """Convert structs to dicts, adding the type of messages. Payloads are user data and are left out."""
    if isinstance(value, msgspec.Struct):
        fields = {name: _plain(getattr(value, name)) for name in value.__struct_fields__ if name != "payload"}
        return {"type": type(value).__name__, **fields} if isinstance(value, Message) else fields
    if isinstance(value, tuple | list):
        return [_plain(each) for each in value]
    return value
