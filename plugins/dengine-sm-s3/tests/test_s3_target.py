"""The target against moto's server. Every test has an explicit endpoint and dummy credentials."""

import os
import signal
import socket
import subprocess
import sys
import threading
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import psutil
import pytest
from dengine_sm_s3 import ObjectStoreTarget
from support.polling import until
from support.s3 import SECRET, S3Server

from dengine_sm.backup import ObjectExistsError, TargetUnavailableError
from dengine_sm.conformance import BackupTargetTests
from dengine_sm.errors import StorageError


@pytest.fixture
def s3(monkeypatch):
    with S3Server() as server:
        server.use(monkeypatch)
        yield server


@pytest.fixture
def target_of(s3):
    with ExitStack() as stack:
        yield lambda url: stack.enter_context(closing(ObjectStoreTarget(url)))


@pytest.mark.slow
class TestContract(BackupTargetTests):
    @pytest.fixture
    def open_backup_target(self, s3):
        return lambda name: ObjectStoreTarget(s3.url(name))


@pytest.mark.slow
def test_a_server_that_ignores_conditions_gets_no_object(s3, target_of):
    target, s3.ignores_conditions = target_of(s3.url()), True

    for _ in range(2):
        with pytest.raises(StorageError, match="ignores conditional writes") as caught:
            target.create("a", b"x")

    assert caught.type is StorageError
    assert target.list("") == []


@pytest.mark.slow
def test_the_endpoint_of_the_url_wins_and_a_create_is_one_request(s3, target_of, monkeypatch):
    with S3Server() as other:
        monkeypatch.setenv("AWS_ENDPOINT_URL_S3", other.endpoint)
        target = target_of(s3.url("my%20shop/ü/"))
        assert s3.requests == []
        target.create("a", b"x")
        s3.requests.clear()

        target.create("b", b"x")

        assert s3.requests == [("PUT", f"/{s3.bucket}/my shop/ü/b")]
        assert target.list("") == ["a", "b"]
        assert target_of(f"s3://{other.bucket}").list("") == []
        assert other.requests[0] == ("GET", f"/{other.bucket}")


@pytest.mark.slow
def test_failures_are_told_apart_and_show_no_secret(s3, target_of):
    target = target_of(s3.url())
    target.create("a", b"x")
    calls = [lambda: target.create("b", b""), lambda: target.read("a"), lambda: target.list("")]
    refusals = {503: "SlowDown", 403: "InvalidToken", 404: "NoSuchBucket"}

    for status, code in (refusals | {409: "ConditionalRequestConflict"}).items():
        s3.refusal = status, f"<Error><Code>{code}</Code><Token>{SECRET} echoed</Token></Error>"
        for call in [*calls, lambda: target.delete("a"), lambda: target.delete_many(["a", "b"])]:
            with pytest.raises(TargetUnavailableError, match=f"{status}.*{code}") as caught:
                call()
            if call is calls[0]:  # a create has worked before, so the key may be in rotation
                assert not caught.value.is_lasting
            assert "echoed" not in "".join(traceback.format_exception(caught.value))

    s3.refusal, s3.answers_to_lose = None, 1
    with pytest.raises(ObjectExistsError):
        target.create("b", b"mine")
    assert target.read("b") == b"mine"


@pytest.mark.slow
def test_the_page_of_a_proxy_is_not_taken_for_absence(s3, target_of):
    target = target_of(s3.url())

    for s3.refusal in [(404, "404 page not found"), (502, "<html>Bad Gateway</html>")]:
        for call in (target.read, target.list, target.delete):
            with pytest.raises(TargetUnavailableError, match=str(s3.refusal[0])):
                call("a")
    s3.refusal = 200, "<html><body>Back soon</body></html>"
    with pytest.raises(TargetUnavailableError, match="not those of object storage"):
        target.list("")


@pytest.mark.slow
def test_a_server_without_checksums_and_bulk_deletes_still_works(s3, target_of):
    target, s3.is_basic = target_of(s3.url()), True

    for name in "abc":
        target.create(name, b"x")
    target.delete_many(["a", "c", "d"])

    assert target.list("") == ["b"]


@pytest.mark.slow
def test_client_variables_reach_obstore(s3, target_of, monkeypatch):
    with S3Server() as endpoint:
        monkeypatch.setenv("AWS_PROXY_URL", s3.endpoint)
        monkeypatch.setenv("AWS_USER_AGENT", "shop/7")
        s3.refusal = 503, ""
        with pytest.raises(TargetUnavailableError, match="503"):
            target_of(endpoint.url()).read("a")
        assert endpoint.requests == []
    assert s3.headers["User-Agent"] == "shop/7"

    monkeypatch.setenv("AWS_CONNECT_TIMEOUT", "soon")
    with pytest.raises(StorageError, match="soon") as caught:
        target_of(s3.url()).read("a")
    assert caught.type is StorageError


@pytest.mark.slow
def test_one_helper_makes_several_requests_at_a_time(s3, target_of):
    target = target_of(s3.url())
    for number in range(16):
        target.create(str(number), bytes([number]) * 200_000)
    target.close()
    s3.barrier = threading.Barrier(16, timeout=30)

    with ThreadPoolExecutor(16) as pool:
        observed = [*pool.map(target.read, map(str, range(16)))]

    assert observed == [bytes([number]) * 200_000 for number in range(16)]
    assert len(target._helpers) == 1


@pytest.mark.slow
def test_a_listing_reads_only_the_pages_that_it_needs(s3, target_of):
    target, names = target_of(s3.url()), [f"ranges/{number:05}" for number in range(3100)]
    s3.fill(f"backup/{name}" for name in names)

    assert target.list_from("ranges/", "ranges/03000") == names[3001:]
    assert target.list("ranges/0150") == names[1500:1510]
    assert len(s3.requests) == 2

    target.delete_many(names[:1000])
    assert s3.requests[2:] == [("POST", f"/{s3.bucket}")]
    assert target.list("") == names[1000:]


@pytest.mark.slow
def test_a_refused_connection_is_named(s3, target_of):
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        target = target_of(s3.url(endpoint=f"http://127.0.0.1:{unused.getsockname()[1]}"))

        with pytest.raises(TargetUnavailableError, match="Connection refused"):
            target.read("a")


@pytest.mark.slow
def test_a_silent_server_times_out_and_does_not_hold_up_close(s3, target_of):
    s3.is_silent = True
    patient = target_of(s3.url(timeout_s=3600))
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(patient.read, "a")
        until(lambda: s3.requests)
        patient.close()
        assert isinstance(waiting.exception(), TargetUnavailableError)

    with pytest.raises(TargetUnavailableError, match=r"no answer in 0\.2 s"):
        target_of(s3.url(timeout_s=0.2)).read("a")


@pytest.mark.slow
def test_a_helper_outlasts_sigterm_and_is_replaced_after_sigkill(s3, target_of):
    target = target_of(s3.url())
    target.create("a", b"x")
    process = target._helpers[0].process

    process.terminate()
    assert target.read("a") == b"x"
    assert process.poll() is None
    process.kill()
    process.wait()
    assert target.read("a") == b"x"


PRELOADED = """
from gevent import monkey; monkey.patch_all()
import os, signal, sys, gevent
from dengine_sm_s3 import ObjectStoreTarget
target = ObjectStoreTarget(sys.argv[1])
target.create("a", b"x")
helper = target._helpers[0].process
helper.send_signal(signal.SIGSTOP)  # the read must still be under way at the fork
reading = gevent.spawn(target.read, "a")
while len(target._helpers[0].idle) == 16:
    gevent.sleep(0.01)
if not (child := os.fork()):
    reading.join()  # this copy must not take the parent's answer
    target.create("b", b"y")
    os._exit("helper process failed" not in str(reading.exception))
helper.send_signal(signal.SIGCONT)
assert os.waitpid(child, 0)[1] == 0
assert reading.get() + target.read("b") == b"xy" and "obstore" not in sys.modules
print(target._helpers[0].process.pid, flush=True)
os.kill(os.getpid(), 9)
"""


@pytest.mark.slow
def test_a_fork_under_gevent_works_and_helpers_end_with_their_parent(s3):
    pytest.importorskip("gevent")

    done = subprocess.run([sys.executable, "-c", PRELOADED, s3.url()], capture_output=True)

    assert done.returncode == -signal.SIGKILL, done.stderr.decode()

    def has_ended():
        try:
            return psutil.Process(int(done.stdout)).status() == psutil.STATUS_ZOMBIE
        except psutil.NoSuchProcess:
            return True

    until(has_ended)


@pytest.mark.parametrize(
    ("url", "reason"),
    [
        ("s3://me:sesame@bucket/a", "no credentials"),
        ("s3://me:sesame/more@bucket/a", "no credentials"),
        ("s3://bucket/a?secret_access_key=sesame", "no credentials"),
        ("s3://bucket/a?endpoint=http://me:sesame@127.0.0.1", "without a user"),
        ("s3://bucket/a?endpoint=127.0.0.1:9000", "expected https://"),
        ("s3://127.0.0.1:9000/bucket", "name a server with"),
        ("s3:///a", "expected s3://BUCKET"),
        ("s3://bucket/a/../b", "the prefix"),
        ("s3://bucket/a#b", "the prefix"),
        ("s3://bucket/a?regoin=x", "unknown parameter 'regoin'"),
        ("s3://bucket/a?region=x&region=y", "expected one value"),
        ("s3://bucket/a?timeout_s=nan", "number of seconds"),
        ("gs://bucket/a?region=x", "unknown parameter"),
    ],
)
def test_a_malformed_url_is_refused(url, reason):
    with pytest.raises(ValueError, match=reason) as caught:
        ObjectStoreTarget(url)

    assert "sesame" not in str(caught.value)


def test_a_profile_is_not_silently_ignored(monkeypatch):
    monkeypatch.setattr(os, "environ", {"AWS_PROFILE": "backup"})

    with pytest.raises(ValueError, match="profiles are not supported"):
        ObjectStoreTarget("s3://bucket/a?endpoint=http://127.0.0.1:1")
