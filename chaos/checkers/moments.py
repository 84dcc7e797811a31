"""Checks a copy of a bank, such as a restored moment, against the writes that clients made."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

OPENING = 1000
ACCOUNTS = [f"account/{number}" for number in range(40)]


class Write(NamedTuple):
    """A transfer, or a plain put if it has no `deltas`. Either creates its own key, the receipt."""

    receipt: str
    deltas: Mapping[str, int]
    began_ms: float
    acknowledged_ms: float | None
    """None if the client got no answer. Both are Unix times."""


class Copy(NamedTuple):
    """All keys at a cut, which was taken between `begun_ms` and `time_ms`."""

    name: str
    keys: Mapping[str, str]
    begun_ms: int
    time_ms: int


def check_copy(copy: Copy, writes: Sequence[Write]) -> list[str]:
    keys, wrong = copy.keys, []
    balances = dict.fromkeys(ACCOUNTS, OPENING)
    for write in writes:
        if write.receipt in keys:
            for account, delta in write.deltas.items():
                balances[account] += delta
            # The cut's times are rounded to milliseconds.
            if write.began_ms > copy.time_ms + 1:
                wrong.append(f"it has {write.receipt}, which began after the cut")
        elif write.acknowledged_ms is not None and write.acknowledged_ms < copy.begun_ms - 1:
            wrong.append(f"it lacks {write.receipt}, which was acknowledged before the cut")
    found = {account: int(keys.get(account, 0)) for account in ACCOUNTS}
    if (total := sum(found.values())) != OPENING * len(ACCOUNTS):
        wrong.insert(0, f"the total is {total}, not {OPENING * len(ACCOUNTS)}")
    elif found != balances:
        wrong.insert(0, "the balances are not those of the transfers whose receipts it has")
    if unknown := keys.keys() - balances.keys() - {write.receipt for write in writes}:
        wrong.append(f"it has {min(unknown)}, which no client wrote")
    return [f"{copy.name}: {text}" for text in wrong[:3]]
