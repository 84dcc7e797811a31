"""Commands for the applications: rate limits, caches, experiments and the API gateway."""
