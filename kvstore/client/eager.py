"""Imports what requests may need at any time, so that their own import statements find it loaded.

An import in progress holds locks. If it is interrupted, or another thread forks, these can stay held for
ever. So a client imports this module when it is made. With `direct=False`, which is for short programs, it
does so only before it starts a thread that makes requests.
"""

# ruff: noqa: F401

import msgpack

from kvstore import reserved
from kvstore.client import listed, results
from kvstore.client.transport import probes, resolver, sites
from kvstore.placement import hashing
