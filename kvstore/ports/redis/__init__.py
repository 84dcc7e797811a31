"""Redis' protocol: connections in `resp`, the way to the leader in `service`, commands in `engine`."""
