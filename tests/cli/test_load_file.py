"""`load` tells the format of a file without reading a long line into memory."""

import gzip
import json
import tracemalloc

import click
import pytest

from dengine_sm.cli import _load_file
from dengine_sm.cli._load_file import examine

PUT = json.dumps({"op": "put", "key": "a", "value": "é" * 50}, ensure_ascii=False)


@pytest.mark.parametrize(
    ("layout", "encoding", "pack"),
    [
        ("[%s]", "utf-8", bytes),
        ("\n [%s]\r\n", "utf-8-sig", gzip.compress),
        ("[%s]", "utf-16", bytes),
        ("[\n%s\n]", "utf-8", bytes),
    ],
)
def test_a_large_array_on_one_line_is_refused(tmp_path, monkeypatch, layout, encoding, pack):
    monkeypatch.setattr(_load_file, "_MAX_ARRAY_BYTES", 1 << 20)
    data = (layout % ", ".join([PUT] * 150_000)).encode(encoding)
    (file := tmp_path / "file").write_bytes(pack(data))

    tracemalloc.start()
    try:
        with pytest.raises(click.UsageError, match="larger than 1 MiB"):
            examine(file)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert peak_bytes < len(data)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_lines_longer_than_a_piece_are_loaded_whole(tmp_path, monkeypatch, encoding):
    monkeypatch.setattr(_load_file, "_PIECE_SIZE", 7)
    (file := tmp_path / "file").write_text(f"{' ' * 20}[{PUT}, {PUT}]", encoding)
    assert examine(file).items == [json.loads(PUT)] * 2

    monkeypatch.setattr(_load_file, "_MAX_ARRAY_BYTES", 10)
    file.write_text(f"[INFO] exporting\n{PUT:^200}", encoding)
    assert [*examine(file).read(1, None)] == [(2, f"{PUT:^200}".encode())]
