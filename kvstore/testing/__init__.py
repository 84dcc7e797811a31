"""Real nodes for the tests of users' programs. pytest loads this at every start, so it imports late."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from kvstore.testing.cluster import Cluster as Cluster
else:

    def __getattr__(name):
        if name != "Cluster":
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from kvstore.testing.cluster import Cluster

        return Cluster
