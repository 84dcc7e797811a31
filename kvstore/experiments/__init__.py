"""The logic of experiments, which assigns users to variants. It does no I/O.

- experiment: assigns a user to a variant
- document: parses the document of an experiment
- validation: rejects definitions that parse but cannot work as intended
- targeting: conditions on a user's attributes
- buckets: hashes a user to a bucket
- fnv: the hash function
"""
