"""`kvctl bench`: measures throughput and latency."""
