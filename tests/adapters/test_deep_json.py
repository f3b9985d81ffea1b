"""`reject_deep_json` refuses exactly the JSON that is too deep, and what it accepts is safe."""

import copy
import json
import pickle
import tracemalloc
from contextlib import suppress

import pydantic
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dengine_sm import Rejected, reject_deep_json

pytestmark = pytest.mark.newest_python

ENCODINGS = [
    "utf-8",
    "utf-8-sig",
    "utf-16",
    "utf-16-le",
    "utf-16-be",
    "utf-32",
    "utf-32-le",
    "utf-32-be",
]
# In UTF-16 and UTF-32, the last five characters have the bytes of quotes, brackets and backslashes.
TEXTS = st.text('"\\[]{}a\n\0\ud800\udc00\u2200\u5b5b\u5d5d\u5c5c\u0122', max_size=6)
PARSERS = [json.loads, pydantic.TypeAdapter(pydantic.JsonValue).validate_json]
with suppress(ImportError):  # the environments of other Pythons may lack msgspec
    import msgspec

    PARSERS.append(msgspec.json.decode)


def is_accepted(command, **options):
    try:
        reject_deep_json(command, **options)
    except Rejected:
        return False
    return True


def nested(levels):
    return "[" * levels + "]" * levels


def depth_of(value):
    if isinstance(value, dict):
        value = list(value.values())
    if isinstance(value, list):
        return 1 + max(map(depth_of, value), default=0)
    return 0


def test_the_default_and_the_message_are_frozen():
    reject_deep_json(nested(64).encode())

    with pytest.raises(Rejected) as raised:
        reject_deep_json(nested(65).encode())

    assert type(raised.value) is Rejected
    assert str(raised.value) == "the JSON is nested more than 64 levels deep"


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        (b"", True),
        (b"\xff not JSON", True),
        (b"[[", True),
        (b"[{[", False),
        (b"[}[}[}", True),
        (b"][[[", True),
        (b'"[[[', True),
        (b'"\\"[[[', True),
        (b'"\\\\"[[[', False),
        (b'\\"[[[', False),
        (b"[\0[\0[\0\xd8", False),
        (b"\0[[[[[", True),
        (b"\0\0\0[\xff\xff\xff\xff\0\0\0[\0\0\0[", False),
    ],
)
def test_the_rule_for_malformed_json_is_frozen(command, expected):
    assert is_accepted(command, max_depth=2) == expected


@settings(max_examples=50, derandomize=True)
@given(
    st.recursive(
        TEXTS, lambda inner: st.lists(inner) | st.dictionaries(TEXTS, inner), max_leaves=8
    ),
    st.booleans(),
)
def test_the_depth_is_that_of_the_parsed_value(value, is_ascii):
    text = json.dumps([[value]], ensure_ascii=is_ascii)
    depth = depth_of([[value]])

    for command in [text, *(text.encode(encoding, "surrogatepass") for encoding in ENCODINGS)]:
        assert is_accepted(command, max_depth=depth)
        assert not is_accepted(command, max_depth=depth - 1)


@settings(max_examples=50, derandomize=True)
@given(
    decoy=TEXTS,
    is_escaped=st.booleans(),
    level=st.sampled_from([("[", "]"), ('{"a":', "}"), ('["]",', "]"), ('{"\\"}\\\\":', "}")]),
    depth=st.sampled_from([1, 127, 128, 600, 2000]),
    encoding=st.sampled_from(ENCODINGS),
)
def test_what_is_accepted_can_be_parsed_and_saved(decoy, is_escaped, level, depth, encoding):
    first = json.dumps(decoy, ensure_ascii=False) if is_escaped else f'"{decoy}"'
    opening, closing = level
    text = f"[{first},{opening * depth}0{closing * depth}]"
    command = text.encode(encoding, "surrogatepass")

    if not is_accepted(command, max_depth=128):
        assert depth >= 128 or not is_escaped
        return

    for parse in PARSERS:
        with suppress(ValueError):
            value = parse(command)
            assert depth_of(value) <= 128
            assert json.loads(json.dumps(value, indent=0)) is not None
            assert pickle.loads(pickle.dumps(value)) == copy.deepcopy(value)


@pytest.mark.parametrize("padding", range(2**16 - 6, 2**16 + 1))
def test_a_long_command_is_measured_like_a_short_one(padding):
    start = b"[" + b" " * padding + b'"[\\"[","' + b"[" * 2**17 + b'",'

    assert is_accepted(start + nested(63).encode() + b"]")
    assert not is_accepted(start + nested(64).encode() + b"]")


def test_many_strings_take_little_memory():
    command = b'"[' * 2**20
    tracemalloc.start()
    try:
        assert not is_accepted(command)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert peak_bytes < 5 * len(command)


@pytest.mark.parametrize("max_depth", [0, 129, 64.0, True, None])
def test_an_unsafe_limit_is_an_error_for_every_command(max_depth):
    with pytest.raises(ValueError, match="expected an int from 1 to 128"):
        reject_deep_json(b"{}", max_depth=max_depth)
