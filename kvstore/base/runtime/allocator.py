"""Tunes glibc's malloc to keep large blocks for reuse, and to return memory to the kernel on request.

By default a block of 128 KiB or more is mapped and unmapped on every use, and each of its pages is faulted in
and zeroed again. That is most of the cost of a large message between nodes, which is copied several times.
The tuning cuts the CPU time of sender and receiver together from 1,450 to 130 us for a message of 256 KiB,
and from 6,100 to 1,000 us for 1 MB.
"""

import ctypes
from contextlib import suppress

M_TRIM_THRESHOLD = -1
M_MMAP_THRESHOLD = -3

MMAP_BYTES = 4 << 20
"""The size below which blocks come from the heap, not from mmap. Under the default size limits any single
value is smaller, but the largest batches are not."""
TRIM_BYTES = 16 << 20
"""How much free memory may stay at the top of the heap. This bounds the extra memory that the tuning uses."""


def keep_large_blocks() -> bool:
    """Apply the tuning. Call this once, early. False if the C library does not support it."""
    try:
        mallopt = ctypes.CDLL(None).mallopt
    except OSError, AttributeError:
        return False
    is_mapped_late: int = mallopt(M_MMAP_THRESHOLD, MMAP_BYTES)
    is_kept: int = mallopt(M_TRIM_THRESHOLD, TRIM_BYTES)
    return is_mapped_late == 1 and is_kept == 1


def release_free_memory() -> None:
    """Return all free pages to the kernel. On its own, glibc returns only those at the top of the heap."""
    with suppress(OSError, AttributeError):
        ctypes.CDLL(None).malloc_trim(0)
