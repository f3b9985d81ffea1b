"""Takes the calls of a task to the service that runs it, also through a client's connection.

On a shared log, a client runs its commands on a temporary node, which requires the deployed code.

That would fail during a *one-off fix*, in which a script serves a subclass of the application's
class. The subclass then counts as deployed, but its tasks call the application's own connection,
which is a client with the base class. So that connection calls the service in its own process
instead, as every client on a directory does. The service runs the command with its own code, and so
the client's code does not have to be deployed.
"""

from __future__ import annotations

import os
from contextvars import ContextVar
from pathlib import Path
from typing import TYPE_CHECKING, Any

import attrs

from dengine_sm._connect.machine_for_connect import Connectable, Settings
from dengine_sm._connect.opener import Opener
from dengine_sm._connect.target import Directory

if TYPE_CHECKING:
    from dengine_sm._connect.calls.dispatcher import Dispatcher

_SERVICES: dict[Path, set[SharedLogOpener]] = {}
"""The openers that have called `serve()` in this process, for each shared log.

The key is the path of the cache directory that a client of that log gets.
"""


class SharedLogOpener(Opener):
    """The `Opener` of a `Machine` on a shared log.

    For a client, it sends some calls to a service in the same process, instead of a temporary node;
    see `_is_part_of`.

    `directory` is the directory of `settings`. The context variable `task` is set while a task
    runs.
    """

    def __init__(
        self, machine: Connectable, settings: Settings, directory: Directory, task: ContextVar[Any]
    ) -> None:
        self._given = directory
        self._task = task
        client_directory = directory if directory.is_temporary else directory.as_client()
        self._services = _SERVICES.setdefault(client_directory.path, set())
        self._to_service: Opener | None = None
        """The opener for calls to a service in this process; None before the first such call."""
        super().__init__(machine, settings)

    def dispatcher(self) -> Dispatcher:
        """Return the dispatcher that takes the present call; open one if there is none.

        If this connection is a client and the call belongs to a service in this process, the
        dispatcher calls that service.
        """
        if self._services and self._given.is_temporary and not (self._serves or self._served()):
            for service in self._services.copy():  # another thread may begin to serve
                if (service_directory := service._served()) and self._is_part_of(service):
                    return self._client_of(service_directory).dispatcher()
        return super().dispatcher()

    def _served(self) -> Directory | None:
        """Return the directory in which this opener runs the service; None if it does not serve.

        An opener still counts as serving while its close waits for the running tasks.
        """
        if self._pid != os.getpid():
            return None
        if self._serves:
            return self.settings.service

        dispatcher = self._dispatcher
        worker = None if dispatcher is None else dispatcher.worker
        return worker.directory if worker and worker.directory.is_served else None

    def _is_part_of(self, service: SharedLogOpener) -> bool:
        """Tell whether the present call should go to `service`, which serves in this process.

        If the service has this connection's class, only the calls of tasks go there. If it has a
        subclass with the same version and schema, as in a one-off fix, all calls do.
        """
        if service.cls is self.cls:
            # Other callers keep the temporary node, so that their calls outlast the service.
            return self._task.get(None) is not None

        # While a one-off fix serves, no caller has the deployed code. So a call from any thread
        # counts, such as a thread that a task has started.
        own_code = self._code
        service_code = service._code
        assert own_code is not None and service_code is not None
        is_same_data = own_code.version == service_code.version and not own_code.has_other_schema(
            service_code
        )
        return is_same_data and issubclass(service.cls, self.cls)

    def _client_of(self, served: Directory) -> Opener:
        """Return an opener with this connection's settings, for the directory of a service."""
        with self._lock:
            if self._to_service is None:
                node = attrs.evolve(self._given.config.node, data_dir=served.path)
                config = attrs.evolve(self._given.config, node=node)
                directory = attrs.evolve(self._given, config=config, is_temporary=False)
                opener = Opener(self._machine, attrs.evolve(self.settings, directory=directory))
                # Keep the code that `connect` has read, as its files may have been edited since.
                opener._code = self._code
                opener._origin = self._origin
                self._to_service = opener
            return self._to_service

    def _open(self) -> Dispatcher:
        if self._serves:  # The node may begin a task before this method returns.
            self._services.add(self)
        return super()._open()

    def stays_open(self) -> bool:
        """Tell whether this process has opened something that only `close` releases."""
        return super().stays_open() or bool(self._to_service and self._to_service.stays_open())

    def _close(self) -> None:
        try:
            super()._close()
        finally:
            with self._lock:
                if not self._serves:
                    self._services.discard(self)
            if self._to_service is not None:
                self._to_service.close()
