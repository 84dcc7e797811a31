"""Finds damage in tablets before a request or a snapshot reads it, and has damaged replicas rebuilt.

To *scrub* a tablet is to read all of it, so that the storage engine verifies its checksums.
"""
