"""Experiments: who gets which variant. Pure.

experiment  one experiment, ready to assign users: `Experiment.assign`
document    how people write it: `parse_definition`
faults      what is well formed and cannot work as it is written: `validate_definition`
targeting   conditions on a user's attributes
buckets     where a user stands in an experiment, and which part of the buckets a variant has
fnv         the hash
"""
