"""`kvstored`: builds the node, the service, the extensions and the ports, and runs them as a process."""
