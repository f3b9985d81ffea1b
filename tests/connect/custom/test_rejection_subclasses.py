"""A custom state machine that raises its own subclass of `Rejected` gets one warning."""

import pytest

from dengine_sm import CustomRejected, QueryError, Rejected, SimpleStateMachine, connect


def raising(*errors):
    class Picky:
        snapshot_format = "picky/1"

        def apply(self, command):
            if command == b"0":
                raise errors[0]("first line")
            raise errors[int(command)]("second line")

        def query(self, query):
            raise errors[0]("no answer")

        def save(self, path):
            path.write_bytes(b"")

        def load(self, path):
            pass

    return Picky


def warnings_in(caplog):
    return [one for one in caplog.messages if "keeps only the text" in one]


@pytest.mark.parametrize("kind", ["plain", "subclass"])
def test_each_class_is_named_once_with_its_line_and_the_remedy(kind, tmp_path, caplog):
    class Taken(Rejected): ...

    class Late(CustomRejected): ...

    cls = raising(Taken, Taken, Late, Rejected, CustomRejected)
    line = cls.apply.__code__.co_firstlineno + 2
    if kind == "subclass":
        cls = type("Picky", (cls, SimpleStateMachine), {})

    with connect(cls, tmp_path).serve() as picky:
        for command in b"0 0 1 2 3 4".split():
            with pytest.raises(CustomRejected, match=" line"):
                picky.execute(command)

    taken, late = warnings_in(caplog)
    assert taken.startswith(f"Picky.apply raised Taken ({__file__}:{line})")
    assert "Raise Rejected with a text" in taken
    assert "catch CustomRejected" in taken
    assert "raised Late" in late


def test_the_warning_of_a_query_names_its_error(tmp_path, caplog):
    class Unknown(Rejected): ...

    with (
        connect(raising(Unknown), tmp_path).serve() as picky,
        pytest.raises(QueryError, match=r"^no answer"),
    ):
        picky.query(b"?")

    (warning,) = warnings_in(caplog)
    assert "Picky.query raised Unknown" in warning
    assert "catch QueryError" in warning
