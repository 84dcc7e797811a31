"""Stores the writes of Redis commands, which run at the shard's leader (`ports/redis/service/`)."""
