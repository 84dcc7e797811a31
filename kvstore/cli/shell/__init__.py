"""`kvctl shell`: kvctl's commands at a prompt."""
