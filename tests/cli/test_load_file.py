"""`load` reads a line of any length in bounded memory."""

import base64
import gzip
import json
import tracemalloc

import click
import pytest

from dengine_sm import ConfigError, StorageError
from dengine_sm.cli import _load_file, _load_json, _load_line
from dengine_sm.cli._load_file import examine
from dengine_sm.cli._load_line import command_of
from dengine_sm.kv import Delete, Put, encode_command

PUT = json.dumps({"op": "put", "key": "a", "value": "é" * 50}, ensure_ascii=False)
COMMAND = encode_command(Put(b"a", "é".encode() * 50))


def outcomes(file, done=0, until=None):
    """Return the command of each line, or the reason for refusing it, by the line's number."""
    found = {}
    for number, text in examine(file).read(done, until):
        try:
            found[number] = command_of(text)
        except (ValueError, ConfigError) as exc:
            found[number] = str(exc)
    return found


@pytest.fixture(autouse=True, scope="module")
def lazy_imports(tmp_path_factory):
    """Read a small file first, so that no test counts the memory of importing cattrs or rich."""
    file = tmp_path_factory.mktemp("load") / "file"
    file.write_text(f"[{PUT}, {{}}]", "utf-16")
    outcomes(file)


def outcomes_and_peak_bytes(file, done=0):
    tracemalloc.start()
    try:
        return outcomes(file, done), tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.fixture
def small_limits(monkeypatch):
    monkeypatch.setattr(_load_file, "_PIECE_SIZE", 16_384)
    monkeypatch.setattr(_load_json, "WINDOW", 16_384)
    monkeypatch.setattr(_load_line, "_MAX_STRING_BYTES", 16_384)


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
    assert outcomes(file) == {1: COMMAND, 2: COMMAND}

    monkeypatch.setattr(_load_file, "_MAX_ARRAY_BYTES", 10)
    file.write_text(f"[INFO] exporting\n{PUT:^200}", encoding)
    assert outcomes(file, 1) == {2: COMMAND}


@pytest.mark.parametrize(
    ("layout", "filler", "expected"),
    [
        ('{"items": [%s{}]}', "{},", "jq -c '.items[]'"),
        ('{"op": "put", "key": "a", "value": [%s0]}', "0,", "value: expected str"),
        ('{"op": "put", "key": "a", "value": "%s"}', "x", "1000001 bytes do not fit"),
        ('{"op": "delete", "key": "%s"}', "x", "1000000 bytes do not fit"),
        ('{"op": "put", "key": "%s', "x", "Unterminated string starting at, column 22"),
        ('{"%s": 1}', "x", "unknown name 'xxx"),
        ('{"field": "%s", "op": "put"}', "x", "unknown name 'field'"),
        ('"%s"', "x", "expected a JSON object"),
        ("%s", "{}\r", "Extra data, column 4"),
        ("%s", " ", b""),
        ('{"op": "delete",%s"key": "a"}', " ", encode_command(Delete(b"a"))),
        ('{"op": "delete%s", "key": "a"}', " ", encode_command(Delete(b"a"))),
        ('{"op": "delete%sd", "key": "a"}', " ", "op: expected 'put' or 'delete'"),
        ('{"op": "%s", "key": "a"}', "x", "op: expected 'put' or 'delete'"),
        ('{"op": "delete", "key": "a", "t": 1.%s}', "3", encode_command(Delete(b"a"))),
        ('{"op": "delete", "key": "a", "t": %s}', "3", "Too many digits in an integer"),
        ('{"op": "delete", "key": [%s0], "key": "a"}', "0,", encode_command(Delete(b"a"))),
        ('{"op": "delete", "key": "%s", "key": "a"}', "x", encode_command(Delete(b"a"))),
        ('{"value": "%s", "op": "delete", "key": "a"}', "x", encode_command(Delete(b"a"))),
    ],
)
@pytest.mark.usefixtures("small_limits")
def test_a_huge_line_is_never_in_memory(tmp_path, layout, filler, expected):
    huge = layout % (filler * (1_000_000 // len(filler)))
    file = tmp_path / "file"
    file.write_bytes(gzip.compress("\n".join([huge, PUT, huge, PUT, huge]).encode("utf-16"), 1))

    observed, peak_bytes = outcomes_and_peak_bytes(file)
    resumed, resumed_peak_bytes = outcomes_and_peak_bytes(file, 3)

    first = observed[1]
    assert expected in first if isinstance(expected, str) else expected == first
    assert observed == {1: first, 2: COMMAND, 3: first, 4: COMMAND, 5: first}
    assert resumed == {4: COMMAND, 5: first}
    assert max(peak_bytes, resumed_peak_bytes) < 1_000_000


@pytest.mark.usefixtures("small_limits")
def test_an_array_is_never_parsed_as_a_whole(tmp_path):
    file = tmp_path / "file"
    file.write_text(f'[{PUT}, {{"items": [{"[[[{}]]]," * 20_000}0]}}, {PUT}]', "utf-8")

    observed, peak_bytes = outcomes_and_peak_bytes(file)

    assert observed.pop(2).startswith("unknown name 'items'")
    assert observed == {1: COMMAND, 3: COMMAND}
    assert peak_bytes < 3_000_000


@pytest.mark.parametrize("layout", ["%s", "[%s]"])
@pytest.mark.parametrize("escapes", [True, False])
def test_a_long_value_is_exact(tmp_path, layout, escapes):
    value = '\U0001f600é\\ud83d"\0plain text' * 50_000
    put = {"op": "put", "key": "a", "value": value, "ttl_ms": 5}
    file = tmp_path / "file"
    file.write_text(layout % json.dumps(put, ensure_ascii=escapes), "utf-8")

    assert outcomes(file) == {1: encode_command(Put(b"a", value.encode(), 5))}


def test_the_largest_command_is_loaded_from_base64(tmp_path):
    value = base64.b64encode(bytes((18 << 20) - 9)).decode()
    file = tmp_path / "file"
    file.write_text(json.dumps({"op": "put", "key": "a", "value": value, "value_base64": True}))

    assert len(outcomes(file)[1]) == 18 << 20


@pytest.mark.parametrize(
    ("text", "is_valid"),
    [
        (b'\xef\xbb\xbf\xc2\xa0{"op": " PUT", "k\\u0065y": "", "value": "", "t": 1e+3}\f', True),
        (b'{"op": "put", "key": [1], "key": "a", "value": "1", "value": "2"}', True),
        (b'{"op": "delete", "key": "YQ==", "key_base64": "yes", "value": "\\ud83d"}', True),
        (b'{"op": "put", "key": "a", "value": "1", "value": null}', False),
        (b'{"op": "put", "key": "a", "value": "\\ud83d"}', False),
        (b'{"op": "put", "key": "a", "value": "\\x"}', False),
        (b'{"op": "put", "key": "a", "value": "\xe9"}', False),
        (b'{"op": "delete", "key": {"a": 1}}', False),
        (b'{"op": "delete", "key": "a",}', False),
        (b'{"op": "delete"}', False),
    ],
)
def test_a_line_means_the_same_in_pieces(text, is_valid):
    assert_same_in_pieces(text, 4, is_valid)


def assert_same_in_pieces(text, size, is_valid):
    pieces = (text[start : start + size] for start in range(0, len(text), size))

    if is_valid:
        assert command_of(text) == command_of(pieces)
    else:
        for form in (text, pieces):
            with pytest.raises((ValueError, ConfigError)):
                command_of(form)


@pytest.mark.parametrize(
    ("field", "filler", "is_valid"),
    [
        ('"ttl_ms": 250.%s', "0", True),
        ('"ttl_ms": 25%se-49999', "0", True),
        ('"ttl_ms": 0.%s25E+50003', "0", True),
        ('"ttl_ms": 2.5e%s2', "0", True),
        ('"ttl_ms": 249.%s', "9", True),
        ('"ttl_ms": 249.%s', "5", False),
        ('"ttl_ms": "5s%s"', " ", False),
        ('"t": -1e%s', "9", True),
        ('"t": 0%s.5', "1", False),
        ('"t": %s.', "1", False),
        ('"t": 1.%se', "1", False),
        ('"value_base64": "%syes"', "\\t", True),
        ('"value_base64": "y%ses"', " ", False),
        ('"t": [%s1], "t": 1', '"a", -1.5,', True),
        ('"t": [%s], "t": 1', "1,", False),
        ('"t": [%s01,1], "t": 1', "1,", False),
    ],
)
@pytest.mark.usefixtures("small_limits")
def test_a_long_field_means_the_same_in_pieces(field, filler, is_valid):
    text = b'{"op": "put", "key": "a", "value": "YQ==", %s}' % (field % (filler * 50_000)).encode()

    assert_same_in_pieces(text, 1000, is_valid)


@pytest.mark.parametrize("is_base64", [False, True])
@pytest.mark.usefixtures("small_limits")
def test_only_a_delete_may_be_as_large_as_the_node_allows(is_base64):
    key = b"k" * 60_000
    written = (base64.b64encode(key) if is_base64 else key).decode()

    def line(op):
        fields = {"key": written, "key_base64": is_base64, "value": "", "op": op}
        return iter([json.dumps(fields).encode()])

    assert command_of(line("delete"), 60_100) == encode_command(Delete(key))
    for op, max_request_bytes in ("delete", 59_900), ("put", 60_100):
        with pytest.raises(ValueError, match="do not fit"):
            command_of(line(op), max_request_bytes)


@pytest.mark.usefixtures("small_limits")
def test_a_long_line_that_a_damaged_file_cuts_off_is_not_skipped(tmp_path):
    file = tmp_path / "file"
    file.write_bytes(gzip.compress(f"{PUT}\n{'x' * 1_000_000}".encode())[:-20])

    with pytest.raises(StorageError, match="after line 1"):
        outcomes(file, until=2)
