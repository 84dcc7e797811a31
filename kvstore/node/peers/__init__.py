"""The links between nodes, and the checks on which peers are accepted."""
