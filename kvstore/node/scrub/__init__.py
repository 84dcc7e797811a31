"""Finds damage in tablets before it is needed or copied, and has damaged replicas rebuilt.

To *scrub* a tablet is to read all of it, so that the storage engine verifies its checksums.
"""
