"""An HTTP server built on aiohttp's parser, used by the nodes and the gateway."""
