"""Opens the history at a location, for the command line and for read-only connections."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from dengine_sm._tools.history.shared_log import on_servers, unopened_log
from dengine_sm._tools.history.source import InBackup, InDirectory, Source
from dengine_sm.config import NodeConfig
from dengine_sm.plugins._locations.parsing import Kind, Location, parse


@contextmanager
def open_source(
    where: Location | NodeConfig,
    scratch: Path,
    branch: int | None = None,
    *,
    is_copied: bool = False,
) -> Iterator[Source]:
    """Yield a `Source` that reads the history at a location, and changes nothing there.

    This must not be called in a running event loop.

    Args:
        where: a data directory, in use or not; a backup; or a node's configuration, with any log.
        scratch: a directory for downloaded and unpacked files.
        branch: the branch of a continuous backup; None for the current branch.
        is_copied: for a data directory, whether to read every entry that its next node would apply,
            and not only the entries that queries may already see.
    """
    if isinstance(where, NodeConfig):
        if unopened_log(where, where.node.data_dir / "log")[0].is_shared:
            with on_servers(where, scratch) as on_log:
                yield on_log
            return
        where = parse(where.node.data_dir)

    where.require_data()
    if where.kind is Kind.BACKUP:
        from dengine_sm.node._backup.reader import in_target

        with in_target(where.text, scratch, branch) as backup:
            yield backup
    elif where.kind is Kind.DIRECTORY:
        yield InDirectory(where.path, is_copied=is_copied)
    else:
        yield InBackup(where.path, scratch)
