"""How requests and answers of the HTTP API are encoded. This package does no I/O."""
