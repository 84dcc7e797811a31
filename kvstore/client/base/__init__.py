"""The base classes of the blocking and the asyncio client, which hold what is the same in both.

A method that waits for the cluster is written once, as a plain method of a `…Commands` class. The blocking
class inherits it, and the asyncio class wraps it with `awaited`. Such a method must return the result of one
driver call and do nothing after that call, because the asyncio driver returns an awaitable of the result.
"""
