"""Work queues. All their state is stored in ordinary keys."""
