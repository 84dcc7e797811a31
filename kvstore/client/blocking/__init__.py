"""The blocking `Client`, and the code that performs its I/O with sockets and threads."""
