"""The API gateway: a reverse proxy that authenticates and rate-limits requests to other services.

A request passes the `steps/` to the `backends/`. `config/` reads the file, `monitoring/` has logs and
metrics, and `workers/` runs several processes.
"""
