"""A shard's part of the change stream: changed rows, queries of its journal, and pins of its history."""
