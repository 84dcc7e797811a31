"""What Redis' clients can do. `service.Redis` has the operations."""
