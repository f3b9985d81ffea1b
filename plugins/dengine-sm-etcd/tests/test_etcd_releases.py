"""A log that a release stored on etcd opens whole, also on a node that has no files.

The scripts in `tests/releases/data/` describe the logs. `etcd.json` lists their keys
without a lease, in the order of their last writes: key, version, and the value in base64.
"""

import json
from base64 import b64encode
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest
from etcd_machinery import members
from releases.data.read_1602308 import unpack
from releases.readers import Reader, archive_of


def put_back(endpoint, stored):
    """A log depends on the versions of its keys, their order, and a revision that keeps rising."""

    def put(key, value=""):
        request = {"key": b64encode(key.encode()).decode(), "value": value}
        connection.request("POST", "/v3/kv/put", json.dumps(request))
        return int(json.load(connection.getresponse())["header"]["revision"])

    with closing(HTTPConnection(endpoint, timeout=60)) as connection:
        for key, version, _ in stored["keys"]:
            for _ in range(version - 1):
                put(key)
        for key, _, value in stored["keys"]:
            revision = put(key, value)
        while revision < stored["revision"]:
            revision = put("filler")


@pytest.mark.slow
@pytest.mark.parametrize(
    "case", ["machine-sqlite-etcd-stopped", "machine-sqlite-etcd-purged-newnode"]
)
def test_a_log_of_601bf51_opens_whole(case, tmp_path, tmp_path_factory, monkeypatch):
    monkeypatch.chdir(tmp_path)
    unpack(Path(__file__).with_name("releases") / "601bf51.tar.xz", case)

    with members(tmp_path_factory.mktemp("etcd"), 1) as etcd:
        (endpoint,) = etcd.options()["endpoints"]
        put_back(endpoint, json.loads(Path("etcd.json").read_text()))
        with Reader("601bf51") as reader:
            reader.assert_whole(case, endpoint)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("release", "case"),
    [
        ("117e0d6", "sessions-memory-etcd"),
        pytest.param("f783c63", "simple-etcd", marks=pytest.mark.exhaustive),
        pytest.param("637d940", "plain-etcd", marks=pytest.mark.exhaustive),
        pytest.param("5b34d7f", "strict-etcd", marks=pytest.mark.exhaustive),
        ("ddf9d21", "words-etcd"),
    ],
)
def test_a_log_that_was_written_by_url_opens_whole(
    release, case, tmp_path, tmp_path_factory, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    unpack(archive_of(release), case)

    with members(tmp_path_factory.mktemp("etcd"), 1) as etcd:
        (endpoint,) = etcd.options()["endpoints"]
        put_back(endpoint, json.loads(Path("etcd.json").read_text()))
        with Reader(release) as reader:
            reader.assert_whole(case, f"etcd://{endpoint}/club")
