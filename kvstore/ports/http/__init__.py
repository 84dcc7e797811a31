"""The HTTP API. `dispatch.Api` is the entry, and each other file has the routes of one subject."""
