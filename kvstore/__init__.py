"""A strongly consistent, sharded key-value store: Raft groups on a consistent-hash ring.

PYTEST_DONT_REWRITE: without this word, pytest warns if a package with a plugin was imported before it began.
"""

__version__ = "0.4.0"
