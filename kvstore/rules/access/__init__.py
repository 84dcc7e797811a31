"""Authentication and authorization: users with their tokens, and roles with their grants. No I/O.

- `tokens`: the format of a token, and how a request presents it
- `grants`: a single grant, and `Rights`, the combined effect of several
- `directory`: `Directory`, the record of all users and roles
- `caller`: `Caller`, on which the service layer checks the grants of a request
"""
