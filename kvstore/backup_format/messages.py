"""The bodies of the requests by which the change stream is read, and of their answers."""

from typing import Annotated, Any, Final

import msgspec

CHANGE_READER_NAME: Final = r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}"

type Number = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 2)]
type Revisions = Annotated[list[Number], msgspec.Meta(max_length=1024)]
"""A list of revisions like `ShardCut.ahead`. Each belongs to a recent commit that a replica still has in
memory. A replica remembers at most 1024 commits, so the list cannot be longer."""


class CutRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    cluster_id: str
    """The `id` of /v1/cluster. Another cluster answers 410."""


class ShardCut(msgspec.Struct, frozen=True):
    id: int
    revision: int
    ahead: list[int]
    """Revisions above `revision` that also belong to the cut, because it includes their transactions in other
    shards."""
    clock_ms: int
    lease_mark: int
    """Identifies the present state of the shard's leases. Pass it as `since` or `at` when asking for
    leases."""
    leases_changed_at: int
    """A reader whose last `lease_mark` is at least this high already knows the shard's present leases."""
    timeline: int = 0
    """An id for the history that the revisions belong to, by which a reader notices if the shard was set back
    to an earlier state."""
    history_bytes: int = 0
    """A running total of the history that the shard has written."""


class CutAnswer(msgspec.Struct, frozen=True):
    """A state of all shards that splits no transaction, and has every write acknowledged before the
    request."""

    shards: list[ShardCut]
    meta_revision: int
    """The revision of the meta shard. The answer of /v1/backup/meta changes only when this does."""
    format: int = 3
    """The newest row format that a request for keys may ask for."""


class KeysRequest(CutRequest, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """Asks for a shard's changes from `revision` through `until`. The first `ordinal` changes of `revision`
    are left out, and so are the revisions in `skip`. The revisions in `ahead`, which lie beyond `until`, are
    added."""

    revision: Number
    until: Number
    ordinal: Number = 0
    skip: Revisions = []
    ahead: Revisions = []
    format: Annotated[int, msgspec.Meta(ge=2, le=3)] = 2


class KeysPage(msgspec.Struct, frozen=True, omit_defaults=True):
    """Items as in a backup, with a null value for a key that is gone. A change may be left out if a later one
    of the same request replaces it. In format 3, etcd's keys have every change, with its revision."""

    items: list[list[Any]]
    next: tuple[int, int] | None
    """The `revision` and `ordinal` of the next page; null on the last page."""
    children: list[int] = []
    """If the shard has split: send the same request to these shards."""


class LeasesRequest(CutRequest, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """Asks for the leases that have changed after the `lease_mark` in `since`, or else for a page of all
    leases."""

    since: Number | None = None
    after: Annotated[bytes, msgspec.Meta(max_length=1024)] = b""
    at: Number | None = None
    """A cut's `lease_mark`: answer with the leases as they were then, as far as the replica remembers."""


class LeasesPage(msgspec.Struct, frozen=True, omit_defaults=True):
    items: list[list[Any]] | None
    """Each is `[id, ttl_ms]`, followed by the owner if there is one. Null if the changes are no longer known,
    or the shard has split: take a new cut, and list all leases."""
    mark: int = 0
    ended: list[bytes] = []
    next: bytes | None = None
    """Pass this as `after` to get the next page. It is null on the last page."""


class HistoryRequest(CutRequest, frozen=True, forbid_unknown_fields=True):
    points: Annotated[list[tuple[Number, Number, Number]], msgspec.Meta(max_length=4096)]
    """The points to look up in the shards' histories. Each is `[shard, timeline, highest revision]` at a
    cut."""


class HistoryAnswer(msgspec.Struct, frozen=True):
    diverged: list[int]
    """The shards whose history does not contain the point that the request gave for them. These shards were
    set back to an earlier state."""


class Report(CutRequest, frozen=True, forbid_unknown_fields=True):
    lag_ms: Number | None = None
    """The age of the newest cut that the change reader can restore, if it has one."""
    pins: Annotated[list[tuple[Number, Number]], msgspec.Meta(max_length=4096)] = []
    """Pairs of shard and revision. The changes after these revisions are kept for five minutes."""


# In the next two structs, a "follower" is a reader of the change stream, not a Raft follower. The names stay
# because they are published in the OpenAPI description.
class Follower(msgspec.Struct, frozen=True):
    name: str
    lag_ms: int
    """The age of the newest cut that the change reader can restore. If it has reported none, this is the time
    since the node learned of the reader."""


class FollowerList(msgspec.Struct, frozen=True):
    followers: list[Follower]
