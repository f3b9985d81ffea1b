"""How `load` reads its file: encodings, line ends, limits, and JSON that is hard to parse."""

import base64
import gzip
import json
import tracemalloc

import click
import pytest

from dengine_sm import ConfigError, StorageError
from dengine_sm.cli import _load_file
from dengine_sm.cli._load_file import examine
from dengine_sm.kv import Delete, Put, encode_command

PUT = json.dumps({"op": "put", "key": "a", "value": "é" * 50}, ensure_ascii=False)
COMMAND = encode_command(Put(b"a", "é".encode() * 50))
ENCODINGS = ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32", "utf-32-be"]


def outcomes(file, done=0, until=None):
    """Return the command of each line, or the reason for refusing it, by the line's number."""
    source = examine(file, file.name)
    found = {}
    for number, entry in source.read(done, until):
        try:
            found[number] = source.command(entry)
        except (ValueError, ConfigError, RecursionError) as exc:
            found[number] = str(exc)
    return found


@pytest.fixture(autouse=True, scope="module")
def lazy_imports(tmp_path_factory):
    """Read a small file first, so that no test counts the memory of importing cattrs or rich."""
    file = tmp_path_factory.mktemp("load") / "file"
    file.write_text(f"[{PUT}, {{}}]", "utf-16")
    outcomes(file)


@pytest.fixture
def file(tmp_path):
    return tmp_path / "puts.json"


@pytest.fixture
def small_limits(monkeypatch):
    monkeypatch.setattr(_load_file, "_MAX_LINE_CHARS", 20_000)
    monkeypatch.setattr(_load_file, "_MAX_ARRAY_CHARS", 10_000)


@pytest.fixture
def peak_bytes():
    """Return a function that tells the peak of memory since `tracemalloc.start()`."""
    yield lambda: tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()


@pytest.mark.parametrize("encoding", ENCODINGS)
@pytest.mark.parametrize("end", ["\n", "\r\n"])
def test_lines_are_read_and_counted_however_they_were_saved(file, encoding, end):
    file.write_bytes(end.join(["", PUT, " \t", "", PUT]).encode(encoding))

    assert outcomes(file) == {1: b"", 2: COMMAND, 3: b"", 4: b"", 5: COMMAND}
    assert outcomes(file, 2, 4) == {3: b"", 4: b""}


@pytest.mark.parametrize("encoding", ENCODINGS)
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_an_array_is_read_however_it_was_saved(file, encoding, end):
    file.write_bytes(end.join(["", " [", f"{PUT},", "", PUT, "]"]).encode(encoding))

    assert outcomes(file) == {1: COMMAND, 2: COMMAND}


def test_only_a_line_feed_ends_a_line_as_stored_bookmarks_count(file):
    value = "\x85\u2028"
    file.write_bytes(f'{{"op": "put",\r"key": "a", "value": "{value}"}}\n{PUT}'.encode())

    assert outcomes(file) == {1: encode_command(Put(b"a", value.encode())), 2: COMMAND}


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_joined_files_may_each_have_a_byte_order_mark(file, encoding):
    file.write_bytes(f"{PUT}\r\n".encode(encoding) * 2)

    assert outcomes(file) == {1: COMMAND, 2: COMMAND}


@pytest.mark.parametrize("encoding", ENCODINGS)
@pytest.mark.parametrize(("text", "expected"), [("", {}), ("\n", {1: b""}), ("[]", {})])
def test_a_very_short_file_has_no_commands(file, encoding, text, expected):
    file.write_bytes(text.encode(encoding))

    assert outcomes(file) == expected


@pytest.mark.parametrize(
    ("encoding", "errors"), [("utf-8", "surrogateescape"), ("utf-16", "surrogatepass")]
)
def test_invalid_bytes_spoil_their_line_or_the_whole_array(file, encoding, errors):
    bad = PUT.replace("é", "\udce9")
    problem = "the bytes at column 37 cannot be decoded"

    file.write_text(f"{bad}\n{PUT}", encoding, errors)
    assert outcomes(file) == {1: f"{problem}; save puts.json as UTF-8", 2: COMMAND}

    file.write_text(f"[{PUT},\n{bad}]", encoding, errors)
    with pytest.raises(click.UsageError, match=f"^puts.json .*: line 2: {problem}"):
        outcomes(file)


@pytest.mark.parametrize("layout", ["%s\n%s", "[%s,\n%s]"])
def test_a_file_that_ends_within_a_character_is_damaged(file, layout):
    file.write_bytes((layout % (PUT, PUT)).encode("utf-16")[:-1])

    with pytest.raises(StorageError, match=r"puts\.json: cannot be read after line 1"):
        outcomes(file)


@pytest.mark.parametrize(
    ("layout", "encoding", "pack"),
    [
        ("[%s]", "utf-8", bytes),
        ("\n [%s]\r\n", "utf-8-sig", gzip.compress),
        ("[%s]", "utf-16", bytes),
        ("[\n%s\n]", "utf-8", bytes),
    ],
)
@pytest.mark.usefixtures("small_limits")
def test_an_array_past_the_limit_is_refused_unread(file, peak_bytes, layout, encoding, pack):
    file.write_bytes(pack((layout % ", ".join([PUT] * 30_000)).encode(encoding)))

    tracemalloc.start()
    with pytest.raises(click.UsageError, match="array: it is longer than 10,000 characters"):
        outcomes(file)

    assert peak_bytes() < 1_000_000


@pytest.mark.usefixtures("small_limits")
def test_a_stray_line_with_a_bracket_does_not_make_a_long_file_an_array(file):
    file.write_text(f"[INFO] exporting\n{PUT:^15000}", "utf-8")

    assert outcomes(file, 1) == {2: COMMAND}


@pytest.mark.parametrize(
    "huge", ['{"op": "delete", "key": "%s"}', '{"op": "delete", "key": "a"}%sx', "%sx"]
)
@pytest.mark.usefixtures("small_limits")
def test_a_line_past_the_limit_is_skipped_and_never_in_memory(file, peak_bytes, huge):
    huge %= " " * 2_000_000
    file.write_bytes(gzip.compress("\n".join([huge, PUT, huge, PUT, huge]).encode("utf-16"), 1))
    refusal = "it is longer than 20,000 characters"

    tracemalloc.start()
    assert outcomes(file) == {1: refusal, 2: COMMAND, 3: refusal, 4: COMMAND, 5: refusal}
    assert outcomes(file, 3) == {4: COMMAND, 5: refusal}
    assert peak_bytes() < 1_000_000


@pytest.mark.usefixtures("small_limits")
def test_the_limit_of_a_line_includes_its_end(file):
    file.write_text(f"{PUT:19999}\n{PUT:20000}\n{PUT:20000}", "utf-8")

    assert outcomes(file) == {1: COMMAND, 2: "it is longer than 20,000 characters", 3: COMMAND}


@pytest.mark.usefixtures("small_limits")
def test_damage_within_a_line_past_the_limit_ends_the_load(file):
    file.write_bytes(gzip.compress(f"{PUT}\n{'x' * 1_000_000}".encode())[:-20])

    with pytest.raises(StorageError, match="after line 1"):
        outcomes(file)


@pytest.mark.parametrize("layout", ["%s", "[%s]"])
@pytest.mark.parametrize("escapes", [True, False])
def test_a_long_value_is_exact(file, layout, escapes):
    value = '\U0001f600é\\ud83d"\0plain text' * 50_000
    put = {"op": "put", "key": "a", "value": value, "ttl_ms": 5}
    file.write_text(layout % json.dumps(put, ensure_ascii=escapes), "utf-8")

    assert outcomes(file) == {1: encode_command(Put(b"a", value.encode(), 5))}


def test_the_largest_command_is_loaded_from_base64(file):
    value = base64.b64encode(bytes((18 << 20) - 9)).decode()
    file.write_text(json.dumps({"op": "put", "key": "a", "value": value, "value_base64": True}))

    assert len(outcomes(file)[1]) == 18 << 20


@pytest.mark.slow
def test_the_largest_command_fits_into_a_line_if_every_byte_is_escaped(file):
    file.write_text(json.dumps({"op": "put", "key": "a", "value": "\0" * ((18 << 20) - 9)}))

    assert len(outcomes(file)[1]) == 18 << 20


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ('\xa0{"op": " PUT", "k\\u0065y": "", "value": "", "t": 1e+3}\f', Put(b"", b"")),
        ('{"op": "put", "key": [1], "key": "a", "value": "1", "value": "2"}', Put(b"a", b"2")),
        ('{"op": "delete", "key": "YQ==", "key_base64": "yes", "value": "\\ud83d"}', Delete(b"a")),
        ('{"op": "delete", "key": "a", "t": -1e999}', Delete(b"a")),
        ('{"op": "put", "key": "a", "value": "1", "value": null}', "a put needs a value"),
        ('{"op": "put", "key": "a", "value": "\\ud83d"}', "surrogates not allowed"),
        ('{"op": "put", "key": "a", "value": "\\x"}', "Invalid \\escape, column 37"),
        ('{"op": "put", "key": "a", "value": "", "ttl_ms": 1e999}', "ttl_ms"),
        ('{"op": "put", "key": "a", "value": "", "ttl_ms": 1%s}' % ("0" * 400), "ttl_ms"),
        ('{"op": "delete", "key": "a", "t": 1%s}' % ("0" * 400), "t: "),
        ('{"op": "delete", "key": "a", "t": %s}' % ("3" * 5000), "digits"),
        ('{"op": "delete", "key": %s}' % ("[" * 100_000), "recursion"),
        ('{"op": "delete", "key": [%s0]}' % ("0," * 100_000), "key: expected str"),
        ('{"op": "%s", "key": "a"}' % ("x" * 100_000), "op: expected 'put' or 'delete'"),
        ('{"items": [%s{}]}' % ("{}," * 100_000), "unknown name 'items'"),
        (json.dumps(dict.fromkeys(range(1000))), "an object with 1000 names"),
        ('{"op": "delete"}', "key"),
        ("null", "expected a JSON object"),
    ],
    ids=lambda value: ascii(value)[:60],
)
def test_an_odd_line_gives_its_command_or_a_short_reason(file, text, expected):
    file.write_text(f"{text}\n{PUT}", "utf-8")

    observed, following = outcomes(file).values()

    assert following == COMMAND
    if isinstance(expected, str):
        assert expected in observed
        assert len(observed) < 1000
    else:
        assert observed == encode_command(expected)


@pytest.mark.parametrize(
    ("item", "cause"), [("[" * 100_000, "recursion"), ("3" * 5000, "digits")], ids=len
)
def test_an_array_that_python_cannot_parse_is_refused(file, item, cause):
    file.write_text(f"[{PUT}, {item}]", "utf-8")

    with pytest.raises(click.UsageError, match=f"JSON array: .*{cause}"):
        outcomes(file)


@pytest.mark.parametrize("start", ["[\n", "["])
def test_an_array_after_a_line_of_text_is_refused_as_a_whole(file, start):
    file.write_text(f"exporting\n{start}{PUT},\n{PUT}\n]\n")

    with pytest.raises(click.UsageError, match="line 2 opens a JSON array; remove the text before"):
        outcomes(file)
