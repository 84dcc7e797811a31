"""What two samples of a cluster say about its health and its load. kvctl and the nodes share this code."""
