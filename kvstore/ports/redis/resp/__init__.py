"""The Redis port: RESP2 and RESP3 over `ports/redis/service/`. `ports/redis/listener.py` has the socket.

`connection.py` reads a client's commands in order. It gathers those that need a database in a `CommandQueue`.
The others are *local*: the connection answers them itself, with the functions in `handlers.HANDLERS`.
"""
