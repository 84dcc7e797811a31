"""The Redis port: RESP2 and RESP3 over `ports/redis/service/`. `ports/redis/listener.py` has the socket.

`connection.py` reads a client's commands in order. It gathers those that need a database in a `CommandQueue`,
and answers the others with the handlers of `greeting.py`, `server.py`, `transactions.py` and `pubsub.py`.
"""
