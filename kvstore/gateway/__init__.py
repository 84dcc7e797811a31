"""The API gateway: a reverse proxy that authenticates and rate-limits requests to other services."""
