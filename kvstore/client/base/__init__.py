"""The code that the blocking `Client` and the asyncio `AsyncClient` share, as base classes.

A method that waits for the cluster is written once, as a plain method of a `…Commands` class. The blocking
class inherits it, and the asyncio class wraps it with `awaited`. Such a method must end by returning the
result of one call to the driver, the object that performs the I/O. It cannot use that result, because the
asyncio driver returns only an awaitable.
"""
