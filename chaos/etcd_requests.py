"""The operations of a history as calls of etcd's API, in its JSON form. The chaos runs and the simulator
share this, so it does no I/O."""

from base64 import b64decode, b64encode
from collections.abc import Generator
from typing import Any

from chaos.checkers.watches import GAP
from chaos.history import Outcome

STORED_PREFIX = "_etcd/{etcd}/"
"""Where etcd's keys lie among the store's."""

type Json = dict[str, Any]
type Calls = Generator[tuple[str, Json], Json, tuple[Outcome, Any]]
"""Yields a method's name and its request, and is sent the response. Returns the outcome and the result."""

_REFUSALS = (
    "etcdserver: no leader",
    "etcdserver: too many requests",
    "etcdserver: mvcc: database space",
    "kvstore: this node waits for the other founders",
)


def outcome_of(error: str) -> Outcome | None:
    """What the text of an error says about a write. None if no valid request may get it."""
    if error.startswith(_REFUSALS):
        return "refused"
    return "unknown" if error == "etcdserver: request timed out" or "was applied" in error else None


def calls_of(kind: str, key: str, argument: Any) -> Calls:
    """The calls that perform an operation (`history.py`). Only the last one changes anything."""
    if kind == "get":
        return "ok", (yield from _get(key))
    if kind == "scan":
        found = yield "Range", _prefix(key)
        return "ok", {"items": {_text(each["key"]): _item(each) for each in found.get("kvs", ())}}
    if kind == "delete":
        response = yield "DeleteRange", {"key": _bytes(key)}
        return "ok", {"deleted": int(response.get("deleted", 0)), "revision": _revision(response)}
    if kind == "incr":
        return "ok", (yield from _increment(key, argument["by"]))
    if argument.get("if_absent") or "if_revision" in argument:
        return (yield from _put_if(key, argument["value"], argument.get("if_revision", 0)))
    put = {"key": _bytes(key), "value": _bytes(argument["value"])}
    if sum(argument["value"].encode()) % 2:  # Half of the puts have no option, and so are batched.
        return "ok", {"revision": _revision((yield "Put", put))}
    response = yield "Put", {**put, "prev_kv": True}
    return "ok", {"revision": _revision(response), "created": "prev_kv" not in response}


def _get(key: str) -> Generator[tuple[str, Json], Json, Json | None]:
    return _first((yield "Range", {"key": _bytes(key)}))


def _put_if(key: str, value: str, revision: int, read: Json | None = None) -> Calls:
    """An absent key has the revision 0. `read` replaces the Range that reads the key after a conflict."""
    named = {"key": _bytes(key)}
    txn = {
        "compare": [{**named, "target": "MOD", "result": "EQUAL", "mod_revision": revision}],
        "success": [{"request_put": {**named, "value": _bytes(value)}}],
        "failure": [{"request_range": read or named}],
    }
    response = yield "Txn", txn
    if response.get("succeeded"):
        return "ok", {"revision": _revision(response), "created": revision == 0}
    current = _first(response["responses"][0]["response_range"])
    return "conflict", {"current_revision": current["revision"] if current else 0}


def _increment(key: str, by: int) -> Generator[tuple[str, Json], Json, Json]:
    """etcd has no increment, so its clients read, and write if the key is unchanged. The key is read as
    the oldest of a range, as at a mutex, which the nodes answer from their cache of ranges."""
    read = {"key": _bytes(key), "range_end": _bytes(f"{key}\0"), "limit": 1}
    read |= {"sort_target": "CREATE", "sort_order": "ASCEND"}
    while True:
        item = _first((yield "Range", read)) or {"value": "0", "revision": 0}
        value = int(item["value"]) + by
        outcome, result = yield from _put_if(key, str(value), item["revision"], read)
        if outcome == "ok":
            return {"value": value, "revision": result["revision"]}


class WatchTracker:
    """Follows a prefix through any number of streams, and resumes as etcd's Go client does."""

    def __init__(self, prefix: str) -> None:
        self.prefix = prefix
        self.next_revision = 0
        """The first revision that has not been delivered; 0 until the first watch is created."""
        self.wrong: list[str] = []

    def request(self) -> Json:
        """The first message of a new stream."""
        watch = {**_prefix(self.prefix), "start_revision": self.next_revision, "progress_notify": True}
        return {"create_request": watch}

    def take(self, response: Json) -> list[list[Any]]:
        """Returns the events of a response, as `checkers/watches.py` reads them. After a response that says
        `canceled`, the caller must open a new stream."""
        if floor := int(response.get("compact_revision", 0)):
            if floor <= self.next_revision:
                self.wrong.append(f"{self.next_revision} is called compacted, but the floor is {floor}")
            self.next_revision = floor
            return [[GAP, floor]]
        if response.get("canceled"):
            if outcome_of(reason := response.get("cancel_reason", "")) is None:
                self.wrong.append(f"a watch was canceled: {reason}")
            return []
        if response.get("created"):
            self.next_revision = self.next_revision or _revision(response) + 1
            return []
        events = [_event(each) for each in response.get("events", ())]
        revisions = [self.next_revision, *(event[3] for event in events)]
        if revisions != sorted(revisions):
            self.wrong.append(f"events at {revisions[1:]} follow on all below {self.next_revision}")
        self.next_revision = max(self.next_revision, 1 + (revisions[-1] if events else _revision(response)))
        return events


def _event(event: Json) -> list[Any]:
    kv = event["kv"]
    key, revision = _text(kv["key"]), int(kv["mod_revision"])
    if event.get("type") == "DELETE":
        return ["delete", key, None, revision, None, None]
    return ["put", key, _text(kv["value"]), revision, int(kv["version"]), int(kv["create_revision"])]


def _prefix(prefix: str) -> Json:
    return {"key": _bytes(prefix), "range_end": _bytes(prefix[:-1] + chr(ord(prefix[-1]) + 1))}


def _first(found: Json) -> Json | None:
    return _item(found["kvs"][0]) if found.get("kvs") else None


def _item(kv: Json) -> Json:
    return {"value": _text(kv["value"]), "revision": int(kv["mod_revision"])}


def _revision(response: Json) -> int:
    return int(response["header"]["revision"])


def _bytes(text: str) -> str:
    return b64encode(text.encode()).decode()


def _text(encoded: str) -> str:
    return b64decode(encoded).decode()
