"""The fast path: serves the most frequent calls in batches, with one small object for each call.

A call is *fast* if it is a linearizable get of one key, a small put, or a *guarded write*: a Txn that puts or
deletes a key if the key has a certain revision, and may read it otherwise. Kubernetes writes that way.
Over gRPC, so is a *scan*: a linearizable range with no option but a limit.

The fast path refuses nothing itself. A call that a check would refuse, or that needs more than a batch can
give it, takes the general path through `handlers/`. Both paths give the same answers.
"""
