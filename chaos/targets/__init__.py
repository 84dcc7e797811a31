"""Clusters to inject faults into: local processes, containers, and processes in network namespaces."""
