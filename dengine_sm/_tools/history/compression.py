"""Reads and writes a backup file with gzip or xz, and names the other compressions."""

from __future__ import annotations

import gzip
import shutil
import zlib
from collections.abc import Callable
from io import BufferedIOBase
from pathlib import Path
from typing import IO, cast

from dengine_sm.errors import SnapshotCorruptionError, SnapshotError
from dengine_sm.snapshots import ByteStream
from dengine_sm.snapshots._stream import Resumed, read_exactly

FREE_BYTES = 256 << 20
"""A compressed backup may unpack to this size, plus `MOST_RATIO` times its own size."""
MOST_RATIO = 200

_COMPRESSIONS = {
    b"\x1f\x8b": "gzip",
    b"\xfd7zXZ\0": "xz",
    b"\x28\xb5\x2f\xfd": "zstd",
    b"\x50\x2a\x4d\x18": "zstd",  # as `pzstd` writes it
    b"BZh": "bzip2",
    b"\x04\x22\x4d\x18": "lz4",
    b"\x02\x21\x4c\x18": "lz4",  # its legacy format
    b"LZIP": "lzip",
    b"\x5d\0\0": "lzma",
    b"\x89LZO": "lzop",
    b"\x1f\x9d": "compress",
    b"PK\x03\x04": "zip",
    b"7z\xbc\xaf\x27\x1c": "7z",
}
_ENDINGS = {
    **dict.fromkeys(["gz", "gzip", "tgz"], "gzip"),
    **dict.fromkeys(["xz", "txz"], "xz"),
    **dict.fromkeys(["zst", "zstd", "tzst"], "zstd"),
    **dict.fromkeys(["bz2", "tbz2"], "bzip2"),
    **{name: name for name in ["lz4", "lzma", "zip", "7z"]},
}
"""The compression that each ending of a file's name promises."""
_PIECE_BYTES = 1 << 20
_TAR_MAGIC = b"ustar"
_TAR_MAGIC_AT = 257
_ADVICE = "decompress it first, into a file or a pipe"


def decompressed(stream: ByteStream) -> ByteStream:
    """Return the content of a backup file, whether it is compressed or not.

    Raises:
        SnapshotError: another program than gzip or xz has compressed the file. A read raises it if
            the compressed data is damaged, or unpacks to more than the limit.
    """
    compression, whole = _recognized(stream)
    if compression is None:
        return whole

    second_compression, content = _recognized(_Decompressed(whole, compression))
    if second_compression is not None:
        raise SnapshotError(f"is compressed with {second_compression} and {compression}; {_ADVICE}")
    return content


def promised_by(name: str) -> str | None:
    """Return the compression that a file's name promises, or None."""
    return _ENDINGS.get(Path(name).suffix.lower().removeprefix("."))


def compress(file: Path, compression: str) -> None:
    """Replace a backup file in a private directory with its compressed form.

    Raises:
        SnapshotError: `decompressed` would not read the result. The file is unchanged then.
    """
    packed = file.with_suffix(".packed")
    with file.open("rb") as source, packed.open("w+b") as output:
        with _compressor(output, compression) as compressor:
            shutil.copyfileobj(source, compressor, _PIECE_BYTES)

        # Reading it back compares its checksum, and applies the limit of size.
        output.seek(0)
        content = decompressed(output)
        while content.read(_PIECE_BYTES):
            pass

    packed.replace(file)


def _compressor(output: IO[bytes], compression: str) -> BufferedIOBase:
    if compression == "gzip":
        return gzip.GzipFile("", "wb", compresslevel=6, fileobj=output)
    if compression == "xz":
        import lzma  # some builds of Python lack it

        return lzma.LZMAFile(output, "wb", preset=1)  # the default is many times slower
    raise SnapshotError(f"a backup can be compressed with gzip or xz, but not with {compression}")


def _recognized(stream: ByteStream) -> tuple[str | None, Resumed]:
    """Return the name of a stream's compression, if it has one, and the stream from its start."""
    head = read_exactly(stream, _TAR_MAGIC_AT + len(_TAR_MAGIC))
    names = [name for magic, name in _COMPRESSIONS.items() if head.startswith(magic)]
    is_tar = head.startswith(_TAR_MAGIC, _TAR_MAGIC_AT)  # it begins with any name of a file
    return None if is_tar or not names else names[0], Resumed(head, stream)


class _Decompressed:
    """The content of a compressed stream, up to the limit of size."""

    def __init__(self, packed: Resumed, compression: str) -> None:
        self._packed = packed
        self._compression = compression
        self._size_bytes = 0

        self._read: Callable[[int], bytes]
        self._errors: tuple[type[Exception], ...]
        file = cast("IO[bytes]", packed)
        if compression == "gzip":
            self._read = gzip.GzipFile(fileobj=file, mode="rb").read
            self._errors = EOFError, gzip.BadGzipFile, zlib.error
        elif compression == "xz":
            import lzma  # some builds of Python lack it

            self._read = lzma.LZMAFile(file).read  # noqa: SIM115 - it holds no descriptor
            self._errors = EOFError, lzma.LZMAError
        else:
            raise SnapshotError(f"is compressed with {compression}, not gzip or xz; {_ADVICE}")

    def read(self, size: int, /) -> bytes:
        try:
            data = self._read(size)
        except self._errors as exc:
            text = f"damaged: {self._compression} cannot decompress it: {exc}"
            raise SnapshotCorruptionError(text) from exc

        self._size_bytes += len(data)
        if self._size_bytes > FREE_BYTES + MOST_RATIO * self._packed.position:
            raise SnapshotError(
                f"{self._compression} unpacks it to more than {FREE_BYTES >> 20} MiB plus "
                f"{MOST_RATIO} times its size; if you trust it, {_ADVICE}"
            )
        return data
