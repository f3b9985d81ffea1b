"""The progress file of `load --resume-file`, in the format of release d706cf8."""

from __future__ import annotations

import hashlib
import json
from pathlib import Path

import attrs

from dengine_sm._base.structuring import structure
from dengine_sm.errors import ConfigError
from dengine_sm.files import storage_errors, sync_path

_HEAD_BYTES = 64 << 10


@attrs.frozen
class _Progress:
    file: str
    target: str
    head_bytes: int
    head_sha256: str
    """The SHA-256 of the loaded file's first `head_bytes` bytes.

    It identifies the file, and still does so after lines were appended.
    """
    lines: int
    sent: int
    refused: int
    log_index: int


@attrs.frozen
class ResumeFile:
    """Records at `path` how much of `file` the server `target` has acknowledged."""

    path: Path
    file: Path
    target: str

    def read(self, last_applied: int) -> tuple[int, int, int]:
        """Return the numbers of lines that are done, sent and refused.

        Raises:
            ConfigError: the record is damaged, or about another file or server.
        """
        try:
            progress = structure(_Progress, json.loads(self.path.read_bytes()), where="")
        except FileNotFoundError:
            return 0, 0, 0
        except (OSError, ValueError, ConfigError) as exc:
            raise self._refusal(f"is not a progress record: {exc}") from exc
        if self._head(progress.head_bytes)[1] != progress.head_sha256:
            raise self._refusal(f"is about another file than {self.file}")
        if progress.target != self.target or progress.log_index > last_applied:
            raise self._refusal(
                f"is about another server: {progress.target}, entry {progress.log_index}"
            )
        return progress.lines, progress.sent, progress.refused

    def write(self, lines: int, sent: int, refused: int, log_index: int) -> None:
        """Replace the resume file atomically, with the given counts of lines and log index."""
        about = str(self.file.resolve()), self.target, *self._head(_HEAD_BYTES)
        progress = _Progress(*about, lines, sent, refused, log_index)
        temporary = Path(f"{self.path}.tmp")
        with storage_errors(self.path, "write"):
            temporary.parent.mkdir(parents=True, exist_ok=True)
            temporary.write_text(json.dumps(attrs.asdict(progress)))
            sync_path(temporary)
            temporary.replace(self.path)

    def _head(self, size_bytes: int) -> tuple[int, str]:
        with storage_errors(self.file, "read"), self.file.open("rb") as stream:
            head = stream.read(max(0, min(size_bytes, _HEAD_BYTES)))
        return len(head), hashlib.sha256(head).hexdigest()

    def _refusal(self, problem: str) -> ConfigError:
        return ConfigError(f"{self.path}: {problem}; --restart loads from the first line")
