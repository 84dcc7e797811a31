"""Copies a database between a running Redis and the Redis port: `kvctl import URL` and `export --to URL`."""
