"""Carries calls over the network, as gRPC on HTTP/2 or as JSON on HTTP/1.1."""
