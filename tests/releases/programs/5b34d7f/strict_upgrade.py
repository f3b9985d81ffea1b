"""A strict class refuses the commands of its earlier version, unless it declares them the same."""

from contextlib import closing

from meter import meter
from scripts import has, raises

from dengine_sm import UpgradeRequiredError, connect

First = meter("strict", 1)
First.needs_serve = True


class Compatible(First):
    snapshot_format = "meter/2"
    readable_formats = same_commands_as = ("meter/1",)


class Changed(First):
    snapshot_format = "meter/3"
    readable_formats = ("meter/1", "meter/2")
    factor = 10


with closing(connect(First, "data/")) as client:
    with connect(Compatible, "data/").serve():
        assert client.execute(b"2") == b"2"
    with connect(Changed, "data/").serve() as service:
        raises(UpgradeRequiredError, client.execute, b"2")
        assert has(client.status(), ready=False)["problem"]
        assert service.execute(b"2") == b"22"
