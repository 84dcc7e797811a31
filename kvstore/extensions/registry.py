"""The extensions that every node runs."""

from kvstore.extensions import caches, experiments, limits

EXTENSIONS = (limits.EXTENSION, caches.EXTENSION, experiments.EXTENSION)
