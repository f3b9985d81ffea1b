"""The gRPC client and the messages of etcd's API, for the logs `etcd` and `peers`."""

from dengine_sm._rpc import Channel, ClientCall, Limits, NotSentError, RpcError, Status
from dengine_sm._rpc.etcd import SERVICES, pb

__all__ = [
    "SERVICES",
    "Channel",
    "ClientCall",
    "Limits",
    "NotSentError",
    "RpcError",
    "Status",
    "pb",
]
