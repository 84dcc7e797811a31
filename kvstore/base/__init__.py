"""Tools that know nothing of shards or keys: settings, the runtime, the HTTP server and TLS."""
