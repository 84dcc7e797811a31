"""Checks watches: each watcher receives the exact history of every key that it watches.

Each stream that a watcher read is one operation of kind `watch`, and resumes where the previous stream ended.
The result is `{"events": [[type, key, value, revision, version, create revision], ...]}`; an event of type
`gap` marks compacted history, and may name the revision that follows it. The last operation has `"is_final":
true` in its argument and lasts until the watcher has caught up with the shards.

The checks for each key are: revisions only rise (no repeats or reordering); versions are consecutive and
restart only after a deletion (no gaps); all watchers get the same event for a revision; every write
acknowledged after the watch began is delivered; the last event matches the key's final state.
"""

from collections.abc import Iterable, Sequence
from typing import Any

from chaos.history import Operation

GAP = "gap"
_GONE = ("delete", "expire")

type Event = Sequence[Any]


def check_watches(history: Iterable[Operation]) -> list[str]:
    """Describe each violation in the history."""
    operations = list(history)
    faults: list[str] = []
    delivered: dict[tuple[str, int], tuple[Event, int]] = {}
    for process in sorted({each.process for each in operations if each.kind == "watch"}):
        streams = [each for each in operations if each.kind == "watch" and each.process == process]
        events = _by_key([event for each in streams for event in (each.result or {}).get("events", ())])
        for key, own in events.items():
            faults += [f"watcher {process}, {key}: {fault}" for fault in _chain(own)]
            faults += _agreement(process, key, own, delivered)
        faults += _complete(process, streams, events, operations)
    return faults


def _by_key(events: Iterable[Event]) -> dict[str, list[Event]]:
    found: dict[str, list[Event]] = {}
    for event in events:
        if event[0] == GAP:
            for own in found.values():
                own.append(event)
        else:
            found.setdefault(event[1], []).append(event)
    return found


def _chain(events: list[Event]) -> list[str]:
    """Check that each event of one key directly follows the previous event."""
    faults = []
    last: Event | None = None
    for event in events:
        if event[0] == GAP:
            last = None
            continue
        kind, _key, _value, revision, version, created = event
        if last is not None:
            was_gone = last[0] in _GONE
            if revision <= last[3]:
                faults.append(f"revision {revision} was told after {last[3]}")
            elif kind in _GONE:
                if was_gone:
                    faults.append(f"gone at revision {last[3]} and again at {revision}: a put is missing")
            elif was_gone != (version == 1):
                faults.append(f"version {version} at revision {revision} follows on {last[0]} at {last[3]}")
            elif not was_gone and (version != last[4] + 1 or created != last[5]):
                faults.append(f"version {version} at revision {revision} follows on version {last[4]}")
        last = event
    return faults


def _agreement(
    process: int, key: str, events: list[Event], delivered: dict[tuple[str, int], tuple[Event, int]]
) -> list[str]:
    faults = []
    for event in events:
        if event[0] == GAP:
            continue
        known, other = delivered.setdefault((key, event[3]), (event, process))
        if list(known) != list(event):
            faults.append(f"{key} at {event[3]}: watcher {other} was told {known}, watcher {process} {event}")
    return faults


def _complete(
    process: int, streams: list[Operation], events: dict[str, list[Event]], operations: list[Operation]
) -> list[str]:
    """Check that the watcher received all writes acknowledged since it began, and the final state."""
    begun = next((each.result["begun"] for each in streams if (each.result or {}).get("begun")), None)
    final = [each for each in streams if each.argument.get("is_final") and each.outcome == "ok"]
    if begun is None or not final:
        return []
    faults = []
    prefix = streams[0].key
    gaps = [event for each in streams for event in (each.result or {}).get("events", ()) if event[0] == GAP]
    lost_below = max((gap[1] for gap in gaps if len(gap) > 1), default=0)
    for operation in operations:
        if operation.invoked < begun or operation.outcome != "ok" or not operation.key.startswith(prefix):
            continue
        if not _changed_something(operation) or not operation.result:
            continue
        revision = operation.result["revision"]
        own = events.get(operation.key, [])
        is_excused = revision < lost_below or any(list(event) == [GAP] for event in own)
        if not is_excused and all(event[0] == GAP or event[3] != revision for event in own):
            what = f"{operation.kind} of {operation.key} at revision {revision}"
            faults.append(f"watcher {process}: {what} was never told")
    held = final[-1].result["held"]
    for key, own in events.items():
        last = own[-1]
        if last[0] != GAP and held.get(key) != (None if last[0] in _GONE else last[3]):
            faults.append(f"watcher {process}: {key} ends at {held.get(key)}, the last it was told is {last}")
    return faults


def _changed_something(operation: Operation) -> bool:
    if operation.kind == "delete":
        return bool(operation.result and operation.result.get("deleted"))
    return operation.kind in ("put", "incr")
