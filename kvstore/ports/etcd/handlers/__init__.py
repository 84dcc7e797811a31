"""The handlers of etcd's methods. Each turns a request into calls of `service/`, and builds the response."""
