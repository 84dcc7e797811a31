"""Bounds the size of the values that one query or command reads.

The answer must fit into a frame between nodes, and reading blocks the event loop. The error reports how many
keys or ops fit, so that the sender can split the request.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Final

from kvstore.errors import TooLarge
from kvstore.store.format.records import whole_bytes
from kvstore.store.ops import KEY_CODES, Packed
from kvstore.store.txn.ops import transaction_of

SHARD_ANSWER_BYTES_MAX: Final = 8 << 20
"""The most bytes of values in one answer. A frame of 16 MiB then still has room for the keys, and for the 4
MiB that a transaction may read."""
FEW_KEYS: Final = 8
MANY_KEYS: Final = 64
"""The number of keys per engine look-up is `FEW_KEYS` at first, and `MANY_KEYS` while records are small."""
SMALL_BYTES: Final = 1 << 20
SAMPLE_EVERY: Final = 32

type LookUp = Callable[[list[bytes]], list[bytes | None]]


def read_heads(look_up: LookUp, keys: Sequence[bytes]) -> list[bytes | None]:
    """Reads each key's head, the record of its newest version. A single key is read whatever its size.

    Raises: TooLarge, whose field `fits` is the number of leading keys that stay within the bound."""
    found: list[bytes | None] = []
    byte_count = 0
    step = FEW_KEYS
    while len(found) < len(keys):
        heads = look_up([b"h" + key for key in keys[len(found) : len(found) + step]])
        step_bytes = sum(map(whole_bytes, heads))
        if byte_count + step_bytes > SHARD_ANSWER_BYTES_MAX and len(keys) > 1:
            for head in heads:
                byte_count += whole_bytes(head)
                if byte_count > SHARD_ANSWER_BYTES_MAX:
                    raise too_large(fits=max(1, len(found)))
                found.append(head)
        found += heads
        byte_count += step_bytes
        step = MANY_KEYS if step_bytes < SMALL_BYTES else FEW_KEYS
    return found


def check_prev(look_up: LookUp, ops: Sequence[Packed]) -> None:
    """Checks the size of the values that ops with the option `prev` would return if they were applied now.

    Raises: TooLarge, whose field `fits` is the number of leading ops that stay within the bound."""
    _check(look_up, list(_asking_for_prev(ops)))


def check_replaced(look_up: LookUp, ops: Sequence[Packed]) -> None:
    """Checks the size of the values that a long list of ops would move into the history. Looking up every key
    would slow down bulk loads, so a sample decides whether that is necessary. Raises like `check_prev`."""
    sample = [op[1] for op in ops[SAMPLE_EVERY - 1 :: SAMPLE_EVERY] if op[0] in KEY_CODES]
    try:
        sample_bytes = sum(map(whole_bytes, read_heads(look_up, sample)))
    except TooLarge:
        sample_bytes = SHARD_ANSWER_BYTES_MAX
    if sample_bytes * SAMPLE_EVERY > SHARD_ANSWER_BYTES_MAX:
        _check(look_up, [(position, op[1]) for position, op in enumerate(ops) if op[0] in KEY_CODES])


def _check(look_up: LookUp, indexed_keys: list[tuple[int, bytes]]) -> None:
    if len(indexed_keys) > 1:
        try:
            read_heads(look_up, [key for _position, key in indexed_keys])
        except TooLarge as error:
            raise too_large(fits=indexed_keys[error.fields["fits"]][0]) from None


def _asking_for_prev(ops: Sequence[Packed]) -> Iterator[tuple[int, bytes]]:
    """Yields the position and key of each op with `prev`. A nested op has the position of its transaction."""
    for position, op in enumerate(ops):
        transaction = transaction_of(op)
        for each in (op,) if transaction is None else (*transaction.then, *transaction.otherwise):
            if each[0] in KEY_CODES and isinstance(each[-1], dict) and each[-1].get("prev"):
                yield position, each[1]


def too_large(fits: int) -> TooLarge:
    return TooLarge(
        f"the values that one shard would return exceed {SHARD_ANSWER_BYTES_MAX} bytes: ask for fewer",
        limit="shard_answer_bytes",
        max=SHARD_ANSWER_BYTES_MAX,
        fits=fits,
    )


def fitting_count(error: BaseException | None) -> int:
    """The number of keys or ops that fit, if `error` came from `too_large`; otherwise 0."""
    return int(error.fields.get("fits", 0)) if isinstance(error, TooLarge) else 0
