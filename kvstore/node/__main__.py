"""`python -m kvstore.node`: the same as `kvstored`."""

from kvstore.server.main import main

if __name__ == "__main__":
    main()
