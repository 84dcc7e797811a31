"""`kvctl import redis://…`: copies a database of a running Redis to the Redis port."""
