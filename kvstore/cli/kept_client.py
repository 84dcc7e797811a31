"""A client that outlives the command that asked for it."""

from kvstore.client.blocking.client import Client


class KeptClient(Client):
    """The end of a `with` block leaves it open. `kvctl shell` closes it."""

    def __exit__(self, *exception: object) -> None:
        pass
