"""Work queues, whose whole state is ordinary keys."""
