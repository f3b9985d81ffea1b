"""NATS servers on this host, for tests and benchmarks."""

from __future__ import annotations

from dengine_sm_nats._local import configure_server, local_options, spawn, start_server

__all__ = ["configure_server", "local_options", "spawn", "start_server"]
