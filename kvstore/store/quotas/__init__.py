"""What quotas need of a tablet: how much lies under a prefix, and the op that stands for a refused write."""
