"""The bodies of administrative requests. The HTTP layer passes these structs to the service unchanged."""

from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from kvstore.base.config.settings import Address, Name
from kvstore.base.encoding.api import INT64_MAX
from kvstore.errors import InvalidArgument


class NewNode(msgspec.Struct, forbid_unknown_fields=True):
    """A request to add a node. An administrator announces the node with its id; the node sends the other
    fields itself when it joins."""

    id: Name
    directory: Annotated[str, Meta(pattern=r"^([0-9a-f]{32})?\Z")] = ""
    peer: Address = ""
    client: Address = ""
    host: Annotated[str, Meta(max_length=255)] = ""
    zone: Annotated[str, Meta(max_length=255)] = ""
    weight: Annotated[float, Meta(gt=0, le=1000)] = 1.0
    release: Annotated[str, Meta(max_length=64)] = ""
    feature_level: Annotated[int, Meta(ge=0)] = 0
    token_sha256: Annotated[str, Meta(pattern=r"^([0-9a-f]{64})?\Z")] = ""
    """The hash of the token with which the announced node joins while authentication is on."""


class Resize(msgspec.Struct, forbid_unknown_fields=True):
    """A change of the number of shards, the replication or the placement. A missing field stays as it is."""

    shards: int | Literal["auto"] | None = None
    """A power of two, not below the present number. With `auto`, the number grows with nodes and data."""
    replication: int | None = None
    """An odd number, at most that of the members."""
    force: bool = False
    """Allows lowering the replication to 1."""
    zones_first: bool | None = None
    """Whether surviving the loss of a zone ranks above even load."""


class Recover(msgspec.Struct, forbid_unknown_fields=True):
    """One step of recovering shards that have lost their majority: `plan` picks a surviving replica of each
    shard, `take` continues from it, `settle` decides open transactions, and `open` serves clients again."""

    step: Literal["plan", "take", "settle", "open"] = "plan"
    dead: list[str] = []
    """For `plan` and `take`: the nodes that are lost for good."""
    revision: Annotated[int, Meta(ge=0, le=INT64_MAX)] = 0
    """For `take` and `open`: a revision above any that the cluster has ever issued."""
    avoid_wrong: bool = False
    """For `plan` and `take`: prefer an older replica to one that is known to be wrong."""


class Restore(msgspec.Struct, forbid_unknown_fields=True):
    """One step of filling an empty store from a backup."""

    step: Literal["begin", "leases", "keys", "etcd", "redis", "holds", "end", "abort", "status"]
    id: Annotated[bytes, Meta(max_length=64)] = b""
    """For `begin`, the id of the backup. For later steps, the id of the restore that `begin` returned."""
    revision: Annotated[int, Meta(ge=0, le=INT64_MAX)] = 0
    """For `begin`: all revisions of the restored store will be above this one."""
    clock_ms: Annotated[int, Meta(ge=0, le=1 << 48)] = 0
    """For `begin`: the highest value of any shard's replicated clock in the store that was backed up."""
    rows: list[list[Any]] = []
    """Leases, keys, etcd's keys, Redis' records, queues' holds, or for `end` the records of the meta shard.
    `service/backup/restore.py` defines the rows."""
    keep_closed: bool = False
    """For `abort`: go on refusing clients, until another restore is complete or an `abort` lacks this."""


class MirrorClaim(msgspec.Struct, forbid_unknown_fields=True, tag_field="step", tag="claim"):
    """The request with which a mirror begins or resumes feeding a standby. From then on, the standby refuses
    requests that belong to an earlier claim."""

    source_id: Annotated[str, Meta(pattern=r"\A[0-9a-f]{1,64}\Z")]
    source: Annotated[str, Meta(pattern=r"\A[ -~]{1,255}\Z")]
    """The id and the name of the mirrored cluster."""
    mirror: Annotated[str, Meta(pattern=r"\A[ -~]{1,255}\Z")]
    """A name that is unique to the mirror's process."""


class MirrorFeed(msgspec.Struct, forbid_unknown_fields=True, tag_field="step", tag="feed"):
    """A batch of the source's changes. `store/standby/ops.py` defines the rows and the cut."""

    id: Annotated[bytes, Meta(min_length=1, max_length=64)]
    epoch: Annotated[int, Meta(ge=1, le=1 << 62)]
    """`id` and `epoch` come from the answer to `claim`."""
    batch: Annotated[int, Meta(ge=1, le=1 << 62)]
    """The number of this batch within its epoch, counted from 1."""
    rows: list[list[Any]] = []
    cut: list[Any] | None = None
    """Set if this batch completes a cut, which is a consistent state of the source."""
    position: Annotated[bytes, Meta(max_length=1 << 20)] = b""
    """Sent only with `cut`: the cut's position in the change stream. The standby returns it to the next
    `claim`, so that a mirror can resume there."""
    records: dict[bytes, bytes] | None = None
    """Sent only with `cut`: all of the source's meta records (such as users), if they have changed."""


def check_fields(request: NewNode | Resize | Recover | Restore) -> None:
    """Enforce the constraints in the annotations, which msgspec checks only when it decodes a struct."""
    try:
        msgspec.convert(msgspec.structs.asdict(request), type(request))
    except msgspec.ValidationError as error:
        raise InvalidArgument(str(error)) from None
