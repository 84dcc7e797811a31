"""CRC-32C, the checksum of all our formats."""

import warnings
from collections.abc import Callable

# The library warns if it lacks its C extension. The node and `kvctl doctor` say so, with the remedy.
# Its version 1.5 also warns of its own use of pkg_resources.
with warnings.catch_warnings(action="ignore"):
    import google_crc32c

crc32c: Callable[[bytes], int] = google_crc32c.value
extend_crc: Callable[[int, bytes], int] = google_crc32c.extend

IS_SLOW: bool = google_crc32c.implementation != "c"
"""True on Alpine, for example, for which the library has no wheel."""
SLOW_WARNING = (
    "checksums run in pure Python, so writes cost 15 to 60 times as much, and large ones can time out"
)
SLOW_REMEDY = "install google-crc32c with its C extension, or use a system with glibc, such as Debian"
