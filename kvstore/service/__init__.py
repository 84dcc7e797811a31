"""What a caller can do, independent of any protocol.

`service.Service` groups the operations by subject (keys, leases, locks, ...), and each subject has a file.
Every operation takes a `context.Context` and typed arguments, and returns a typed result. It checks grants,
sizes and reserved keys itself, with `guard.Guard`, so a port (a protocol front end, like HTTP) cannot forget
a check.

Most operations are coroutines. Those on the paths of get, put and batch end in `_then` and take a callback,
which is cheaper. They raise at once if the request is refused; otherwise they call back exactly once.

Callbacks and coroutines resume inside the loop that applies a shard's entries. There a port may write its
answer and start new operations. It must not block, and must not raise.
"""
