"""What operators do: change and monitor the cluster, and manage its users and quotas."""
