"""Backups, archives and mirrors of a running cluster. The package is private: kvctl is its interface.

It prints nothing. It reports `events` to one callback, and raises its `errors` or those of the client.
"""
