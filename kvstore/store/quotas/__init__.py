"""The store's part of quotas: it counts the bytes and keys under a prefix, and has the op that replaces a
refused write."""
