"""The etcd port: etcd's API v3, by gRPC and as JSON, over the service.

`messages.py` and `methods.py` say what can be called. A handler gets a `call.Call`, which hides the encoding.
`dispatch.py` runs the handlers for both encodings, and for the simulator.
"""
