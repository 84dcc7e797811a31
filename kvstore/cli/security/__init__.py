"""Commands for authentication, users, roles and TLS certificates."""
