"""What a shard gives to the change stream: its changed rows, its latest events, and pins of its history."""
