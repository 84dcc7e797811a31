"""Checks a bank: transfers between accounts of several shards, and snapshots of all accounts.

| kind | argument |
|---|---|
| open | `{"accounts": {key: balance}}` |
| transfer | `{"deltas": {key: by}, "receipt": key, "leaders": [node, ...]}` |
| snapshot | `{"accounts": [key, ...]}` |
| view | none. It is what one run of a function under `transact` has read, even if the run was void |
| page | `{"number": of the page in its scan of all accounts}` |
| receipt | |
| rest | |

The result is `{"items": {key: [balance or count, revision]}}`. A `page` also has `next`, its cursor.
For `rest` it is `{"intents": count}`: the
number of transactions that a node still held prepared at the end of the run.

A search over all orders is infeasible, because every snapshot joins all accounts into one object. It is also
unnecessary, because the revisions in the answers give each account's order. The checks are:

- the balances of every snapshot, every scan and every view of all accounts add up to the opening sum;
- all answers agree on an account's balance at a revision, and no two transfers share a revision;
- snapshots are totally ordered, and each transfer is entirely before or after each snapshot;
- a scan shows each transfer entirely or not at all, and so does a view, as far as it has the accounts;
- an answer is at least as new as all answers that arrived before its request was sent;
- a client's receipt counts its transfers: none is lost or applied twice;
- no transaction is left prepared.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Sequence

from chaos.history import Operation

KINDS = frozenset({"open", "transfer", "snapshot", "view", "receipt"})
SPANNING_MIN = 0.9
"""Minimum share of transfers that must span shards with different leaders for the run to be conclusive."""

type Items = dict[str, list[int]]


def check_bank(history: Iterable[Operation]) -> list[str]:
    """Describe each violation in the history."""
    history = list(history)
    operations = [operation for operation in history if operation.kind in KINDS]
    done = [each for each in operations if each.outcome == "ok" and each.result is not None]
    done += _scans(history)
    return [
        *_sums(operations, done),
        *_balances(done),
        *_real_time(done),
        *_line(done),
        *_split_transfers(done),
        *_receipts(operations),
        *_left_prepared(history),
    ]


def _scans(history: Sequence[Operation]) -> list[Operation]:
    """Join the pages of each complete scan into one operation, which has the times of the first page."""
    scans, begun = [], dict[int, Operation]()
    for page in history:
        if page.kind != "page" or page.outcome != "ok":
            continue
        if page.argument["number"] == 0:
            times = page.invoked, page.returned
            begun[page.process] = Operation(page.process, "scan", "", None, *times, "ok", {"items": {}})
        _items(begun[page.process]).update(_items(page))
        if page.result["next"] is None:
            scans.append(begun.pop(page.process))
    return scans


def _split_transfers(done: Sequence[Operation]) -> list[str]:
    """Check the transfer that made each revision that a scan or view shows: its other account is as new."""
    transfers = {
        (key, _items(each)[key][1]): each for each in done if each.kind == "transfer" for key in _items(each)
    }
    faults = []
    for scan in (each for each in done if each.kind in ("scan", "view")):
        shown = {key: revision for key, (_, revision) in _items(scan).items()}
        for transfer in filter(None, map(transfers.get, shown.items())):
            accounts = [key for key in transfer.argument["deltas"] if key in shown or scan.kind == "scan"]
            if any(shown.get(key, 0) < _items(transfer)[key][1] for key in accounts):
                faults.append(
                    f"the {scan.kind} of client {scan.process} at {scan.invoked:.3f} shows a part of what "
                    f"client {transfer.process} moved at {transfer.invoked:.3f}"
                )
    return faults[:5]


def _left_prepared(history: Sequence[Operation]) -> list[str]:
    """Check the last `rest` operation only: transactions may stay prepared for a while."""
    looks = [each for each in history if each.kind == "rest" and each.result is not None]
    if looks and looks[-1].result["intents"]:
        return [f"{looks[-1].result['intents']} transactions were left prepared when all had been healed"]
    return []


def _items(operation: Operation) -> Items:
    items: Items = operation.result["items"]
    return items


def _sums(operations: Sequence[Operation], done: Sequence[Operation]) -> list[str]:
    opened = [each.argument["accounts"] for each in operations if each.kind == "open"]
    total, count = sum(sum(each.values()) for each in opened), sum(map(len, opened))
    faults = []
    for snapshot in done:
        if snapshot.kind in ("snapshot", "scan") or (
            snapshot.kind == "view" and len(_items(snapshot)) == count
        ):
            found = sum(balance for balance, _ in _items(snapshot).values())
            if found != total or len(_items(snapshot)) != count:
                faults.append(
                    f"{snapshot.kind} of client {snapshot.process} at {snapshot.invoked:.3f}: {found}"
                )
    return [f"sums differ from {total}: {'; '.join(faults[:5])} ({len(faults)} in all)"] if faults else []


def _balances(done: Sequence[Operation]) -> list[str]:
    """Check that each revision of an account has one balance and at most one transfer."""
    known: dict[tuple[str, int], int] = {}
    faults = []
    for operation in done:
        for key, (balance, revision) in _items(operation).items():
            if known.setdefault((key, revision), balance) != balance:
                faults.append(f"{key} at revision {revision} is {known[key, revision]} and {balance}")
    changed: set[tuple[str, int]] = set()
    for operation in done:
        for key, (_, revision) in _items(operation).items() if operation.kind == "transfer" else ():
            if (key, revision) in changed:
                faults.append(f"two transfers changed {key} at revision {revision}")
            changed.add((key, revision))
    return faults[:10]


def _real_time(done: Sequence[Operation]) -> list[str]:
    """Check that each answer reflects all operations that returned before its request was sent."""
    events: list[tuple[float, int, Operation]] = []
    for operation in done:
        events.append((operation.invoked, 0, operation))
        events.append((operation.returned or operation.invoked, 1, operation))
    newest: dict[str, int] = {}
    at_least: dict[int, dict[str, int]] = {}
    faults = []
    for _, order, operation in sorted(events, key=lambda event: event[:2]):
        items = _items(operation)
        if order == 0:
            at_least[id(operation)] = {key: newest[key] for key in items if key in newest}
            continue
        for key, (_, revision) in items.items():
            floor = at_least[id(operation)].get(key, 0)
            if revision < floor or (operation.kind == "transfer" and revision == floor):
                faults.append(
                    f"{operation.kind} of client {operation.process} at {operation.invoked:.3f} is at "
                    f"revision {revision} of {key}, and {floor} had been answered before it was asked for"
                )
            newest[key] = max(newest.get(key, 0), revision)
    return faults[:10]


def _line(done: Sequence[Operation]) -> list[str]:
    snapshots = sorted(
        (each for each in done if each.kind == "snapshot"),
        key=lambda each: sum(revision for _, revision in _items(each).values()),
    )
    faults = []
    for before, after in zip(snapshots, snapshots[1:], strict=False):
        if any(_items(after)[key][1] < revision for key, (_, revision) in _items(before).items()):
            faults.append(
                f"snapshots at {before.invoked:.3f} and {after.invoked:.3f} each lack what the other shows"
            )
    if faults or not snapshots:
        return faults[:5]
    columns = {
        key: [_items(snapshot)[key][1] for snapshot in snapshots] for key in snapshots[0].argument["accounts"]
    }
    for transfer in done:
        if transfer.kind != "transfer":
            continue
        places = {
            bisect_left(columns[key], revision)
            for key, (_, revision) in _items(transfer).items()
            if key in columns
        }
        if len(places) > 1:
            faults.append(
                f"snapshots show a part of what client {transfer.process} moved at {transfer.invoked:.3f}"
            )
    return faults[:5]


def _receipts(operations: Sequence[Operation]) -> list[str]:
    """Check each client's receipt, a counter that every transfer of that client increments."""
    by_receipt: dict[str, list[Operation]] = defaultdict(list)
    for operation in operations:
        if operation.kind == "transfer":
            by_receipt[operation.argument["receipt"]].append(operation)
        elif operation.kind == "receipt":
            by_receipt[operation.key].append(operation)
    faults = []
    for receipt, own in by_receipt.items():
        acknowledged = doubtful = 0
        for operation in own:
            if operation.outcome == "unknown":
                doubtful += operation.kind == "transfer"
                continue
            if operation.outcome != "ok" or operation.result is None:
                continue
            acknowledged += operation.kind == "transfer"
            count = _items(operation)[receipt][0] if receipt in _items(operation) else 0
            if not acknowledged <= count <= acknowledged + doubtful:
                faults.append(
                    f"{receipt} counts {count} at {operation.invoked:.3f}: {acknowledged} transfers were "
                    f"acknowledged, {doubtful} are unknown"
                )
                break
    return faults[:5]


def doubts_of_bank(history: Iterable[Operation]) -> list[str]:
    """Report the run as inconclusive if too many transfers involved only one leader."""
    transfers = [each for each in history if each.kind == "transfer" and each.outcome == "ok"]
    spanning = sum(len(set(each.argument["leaders"])) > 1 for each in transfers)
    if transfers and spanning < SPANNING_MIN * len(transfers):
        return [f"only {spanning} of {len(transfers)} transfers spanned shards of different leaders"]
    return []
