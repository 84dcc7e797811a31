"""What etcd's clients can do. `service.Etcd` groups the operations."""
