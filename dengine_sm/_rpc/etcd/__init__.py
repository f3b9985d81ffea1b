"""The protobuf messages and services of etcd's API, made from the files in `proto/`."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from google.protobuf.message_factory import GetMessageClassesForFiles

from dengine_sm._rpc.api import read_descriptors


def _load() -> tuple[Any, list[Any]]:
    pool, names = read_descriptors(__package__, "api.binpb")
    classes = GetMessageClassesForFiles(names, pool)
    services = [
        service for name in names for service in pool.FindFileByName(name).services_by_name.values()
    ]
    return SimpleNamespace(**{cls.DESCRIPTOR.name: cls for cls in classes.values()}), services


pb, SERVICES = _load()
"""The classes of all messages by name, and the descriptors of the services."""
