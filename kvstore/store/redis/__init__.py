"""Stores the effects of Redis commands. The commands themselves run at the leader
(`ports/redis/service/`)."""
