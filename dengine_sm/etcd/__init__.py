"""etcd's API, version 3, for the key-value machine: its gRPC services and its HTTP gateway."""

from dengine_sm.etcd._errors import refusal
from dengine_sm.etcd._gateway import Gateway
from dengine_sm.etcd._services import Etcd
from dengine_sm.etcd.messages import SERVICES

__all__ = ["SERVICES", "Etcd", "Gateway", "refusal"]
