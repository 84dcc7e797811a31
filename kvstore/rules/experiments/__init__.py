"""The logic of experiments, which assigns users to variants. It does no I/O.

- experiment: assigns a user to a variant
- document: parses the document of an experiment
- stored: the form in which a document is stored
- validation: rejects definitions that parse but cannot work, and names likely mistakes
- targeting: conditions on a user's attributes
- versions: the order of version numbers
- buckets: hashes a user to a bucket
- fnv: the hash function
"""
