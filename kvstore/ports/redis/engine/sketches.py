"""HyperLogLog sketches in Redis' string format, with its hash function and its estimator.

A sketch has 16,384 registers, held here as one byte each. Its string starts with `HYLL`, the encoding, three
unused bytes, and a cached count (8 bytes, little-endian) whose highest bit marks it as stale. Then follow:

    dense (0)       6 bits for each register, lowest bits first
    sparse (1)      runs: 00nnnnnn and 01nnnnnn nnnnnnnn are n + 1 zeros, 1vvvvvnn is n + 1 times v + 1
"""

import math
import re
import struct
from base64 import b64decode, b64encode
from typing import Final

from kvstore.ports.redis.engine.arguments import INTEGER_MAX, INTEGER_MIN
from kvstore.ports.redis.engine.database import Database
from kvstore.ports.redis.engine.outcomes import Work
from kvstore.ports.redis.engine.replies import CommandError

REGISTERS: Final = 1 << 14
EMPTY: Final = b"HYLL\1" + bytes(11) + b"\x7f\xff"

_RANK_BITS: Final = 50
"""The bits of an element's hash that remain after those that choose its register."""
_HEADER_BYTES: Final = 16
_DENSE_BYTES: Final = _HEADER_BYTES + REGISTERS * 6 // 8
_LONGEST_SPARSE: Final = 3000
"""A sketch that would be longer than this in the sparse encoding is stored dense. This is Redis' default for
`hll-sparse-max-bytes`."""
_CORRUPTED: Final = "INVALIDOBJ Corrupted HLL object detected"

_BASE64: Final = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/"
"""Dense registers are packed 6 bits each, like base64 in reverse, so the fast base64 codec converts them."""
_FROM_BASE64: Final = bytes.maketrans(_BASE64, bytes(range(64)))
_TO_BASE64: Final = bytes.maketrans(bytes(range(64)), _BASE64)
_SPARSE_VALUES: Final = bytes(range(33))
_LONG_ZEROS: Final = re.compile(rb"([\x40-\x7f].)", re.DOTALL)
_SHORT_RUNS: Final = [
    bytes(code % 64 + 1) if code < 128 else bytes([code // 4 % 32 + 1]) * (code % 4 + 1)
    for code in range(256)
]
_ZEROS_AND_VALUES: Final = re.compile(rb"(\0*)((.)\3{0,3})?", re.DOTALL)
_HIGH_BITS: Final = int.from_bytes(b"\x80" * REGISTERS)

_MULTIPLIER: Final = 0xC6A4A7935BD1E995
_SEED: Final = 0xADC83B19
_WORD: Final = (1 << 64) - 1
_HASHED_PIECE_BYTES: Final = 4096


def check(value: bytes) -> None:
    if len(value) < _HEADER_BYTES or not (
        value.startswith(b"HYLL\1") or (value.startswith(b"HYLL\0") and len(value) == _DENSE_BYTES)
    ):
        raise CommandError("WRONGTYPE Key is not a valid HyperLogLog string value.")


def is_dense(value: bytes) -> bool:
    return value[4] == 0


def cached_count(value: bytes) -> int | None:
    count = int.from_bytes(value[8:_HEADER_BYTES], "little", signed=True)
    return None if count < 0 else count


def decode(database: Database, value: bytes) -> bytearray:
    """Returns the registers of a HyperLogLog string that `check` has validated."""
    body = value[_HEADER_BYTES:]
    database.work += 10
    if is_dense(value):
        return bytearray(b64encode(body[::-1])[::-1].translate(_FROM_BASE64))
    if len(body) > 2 * REGISTERS:
        raise CommandError(_CORRUPTED)
    database.work += len(body) // 32
    registers = bytearray()
    for at, part in enumerate(_LONG_ZEROS.split(body)):
        if at % 2:
            registers += bytes(int.from_bytes(part) % REGISTERS + 1)
        else:
            registers += b"".join(map(_SHORT_RUNS.__getitem__, part))
        if len(registers) > REGISTERS:
            break
    if len(registers) != REGISTERS:
        raise CommandError(_CORRUPTED)
    return registers


def encode(database: Database, registers: bytearray, old_value: bytes, *, must_be_dense: bool) -> bytes:
    """Encodes `registers` as a HyperLogLog string. The count cached in `old_value` is marked as stale."""
    body = None if must_be_dense else _sparse(database, registers)
    header = b"HYLL%c%b%c" % (body is not None, old_value[5:15], old_value[15] | 0x80)
    database.work += 10
    return header + (body or b64decode(registers.translate(_TO_BASE64)[::-1])[::-1])


def _sparse(database: Database, registers: bytearray) -> bytes | None:
    """Returns the sparse encoding, or None if it is too long or cannot hold some value."""
    if registers.translate(None, _SPARSE_VALUES):
        return None
    body = bytearray()
    for match in _ZEROS_AND_VALUES.finditer(registers):
        zeros, values, _ = match.groups()
        if len(zeros) > 64:
            body += (0x4000 + len(zeros) - 1).to_bytes(2)
        elif zeros:
            body.append(len(zeros) - 1)
        if values:
            body.append(0x80 + 4 * (values[0] - 1) + len(values) - 1)
        if _HEADER_BYTES + len(body) > _LONGEST_SPARSE:
            break
    database.work += len(body) // 16
    return bytes(body) if _HEADER_BYTES + len(body) <= _LONGEST_SPARSE else None


def union(ours: bytearray, theirs: bytearray) -> bytearray:
    """Returns the larger value of each register, comparing all of them in one subtraction."""
    a, b = int.from_bytes(ours), int.from_bytes(theirs)
    where_a_wins = ((((a | _HIGH_BITS) - b) & _HIGH_BITS) >> 7) * 0xFF
    return bytearray((b ^ ((a ^ b) & where_a_wins)).to_bytes(REGISTERS))


def add(database: Database, registers: bytearray, element: bytes) -> Work[bool]:
    """Adds an element to the HyperLogLog `registers`, and returns whether one of them changed."""
    rest, index = divmod((yield from _murmur_hash_64a(database, element)), REGISTERS)
    rank = (rest & -rest).bit_length() or _RANK_BITS + 1
    if rank <= registers[index]:
        return False
    registers[index] = rank
    return True


def _murmur_hash_64a(database: Database, data: bytes) -> Work[int]:
    state = (_SEED ^ len(data) * _MULTIPLIER) & _WORD
    whole = len(data) - len(data) % 8
    for at in range(0, whole, _HASHED_PIECE_BYTES):
        piece = data[at : min(at + _HASHED_PIECE_BYTES, whole)]
        for (word,) in struct.iter_unpack("<Q", piece):
            mixed = word * _MULTIPLIER & _WORD
            state = (state ^ (mixed ^ mixed >> 47) * _MULTIPLIER) * _MULTIPLIER & _WORD
        yield from database.pace(len(piece) // 128)
    if whole < len(data):
        state = (state ^ int.from_bytes(data[whole:], "little")) * _MULTIPLIER & _WORD
    state = (state ^ state >> 47) * _MULTIPLIER & _WORD
    return state ^ state >> 47


def estimate(database: Database, registers: bytearray) -> int:
    """The improved estimator of Otmar Ertl, "New cardinality estimation algorithms for HyperLogLog sketches"
    (2017). The order of the operations is Redis', so that the result is rounded alike."""
    database.work += 30
    counts = [registers.count(rank) if rank in registers else 0 for rank in range(_RANK_BITS + 2)]
    total = REGISTERS * _tau(1 - counts[-1] / REGISTERS)
    for count in reversed(counts[1:-1]):
        total = (total + count) / 2
    total += REGISTERS * _sigma(counts[0] / REGISTERS)
    result = 0.5 / math.log(2) * REGISTERS * REGISTERS / total if total else math.inf
    # Only a hand-crafted HyperLogLog value can overflow. Redis then answers with the lowest integer.
    return int(result) + (result % 1 >= 0.5) if result <= INTEGER_MAX else INTEGER_MIN


def _sigma(share: float) -> float:
    if share == 1:
        return math.inf
    total, before, weight = share, -1.0, 1.0
    while total != before:
        share *= share
        total, before, weight = total + share * weight, total, 2 * weight
    return total


def _tau(share: float) -> float:
    if share in (0, 1):
        return 0.0
    total, before, weight = 1 - share, -1.0, 0.5
    while total != before:
        share = math.sqrt(share)
        total, before, weight = total - (1 - share) ** 2 * weight, total, weight / 2
    return total / 3
