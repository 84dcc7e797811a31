"""The HTTP API. `dispatch.Api` is the entry point. Most other files have the routes of one subject."""
