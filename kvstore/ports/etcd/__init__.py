"""The etcd port: etcd's API v3, as gRPC and as JSON.

A request passes `listener.py`, `transport/`, `dispatch.py`, `handlers/` and `service/`. `api/` defines what
can be called. A handler gets an `EtcdCall`, which hides the transport.
"""
