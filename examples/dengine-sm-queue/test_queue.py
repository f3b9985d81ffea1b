"""Unit tests of the queue. They call the machine directly, and move its clock."""

from uuid import uuid4

import pytest
from dengine_sm_queue import request_ids
from dengine_sm_queue.machine import CLOCK_MARGIN_MS, JobQueue
from dengine_sm_queue.messages import Ack, Claim, Enqueue
from dengine_sm_queue.version2 import JobQueueV2
from dengine_sm_queue.version3 import JobQueueV3
from msgspec.json import decode, encode

from dengine_sm import Entry, Rejected, pass_time


@pytest.fixture(params=[JobQueueV2, JobQueueV3])
def queue(request):
    queue = request.param()
    pass_time(queue, 0)  # gives the machine its first entry
    return queue


def on_log(version, log_format):
    """Return a machine whose next entries have a format."""
    queue = version()
    queue.entry = Entry(index=1, term=1, time_ms=0, elapsed_ms=0, data=b"", format=log_format)
    return queue


def upgraded(old, path):
    """Return the third version after its switch, with the saved state of a machine."""
    old.save(path)
    queue = on_log(JobQueueV3, "queue/3")
    queue.load(path)
    return queue


def send(queue, kind, **fields):
    return decode(queue.apply(encode(kind(uuid4().hex, **fields))))


def test_an_acknowledged_job_is_gone(queue):
    send(queue, Enqueue, body="mail")
    assert send(queue, Claim, lease_ms=100) == {"id": 1, "body": "mail", "attempt": 1}

    assert send(queue, Ack, job=1, attempt=1) is True

    assert send(queue, Ack, job=1, attempt=1) is False
    pass_time(queue, 100 + CLOCK_MARGIN_MS)
    assert send(queue, Claim, lease_ms=100) is None


def test_a_job_is_hidden_until_its_lease_ends(queue):
    send(queue, Enqueue, body="mail")
    send(queue, Claim, lease_ms=30_000)

    pass_time(queue, 29_999 + CLOCK_MARGIN_MS)
    assert queue.query(b"has_work") == b"false"

    pass_time(queue, 1)
    assert queue.query(b"has_work") == b"true"


def test_only_the_present_holder_can_acknowledge(queue):
    send(queue, Enqueue, body="mail")
    send(queue, Claim, lease_ms=100)
    pass_time(queue, 100 + CLOCK_MARGIN_MS)
    assert send(queue, Ack, job=1, attempt=1) is False

    send(queue, Claim, lease_ms=100)

    assert send(queue, Ack, job=1, attempt=1) is False
    assert send(queue, Ack, job=1, attempt=2) is True


@pytest.mark.parametrize(
    ("version", "log_format", "expected"),
    [
        (JobQueue, "queue/1", ["c", "a", "b"]),
        (JobQueueV2, "queue/1", ["c", "a", "b"]),
        (JobQueueV2, "queue/2", ["a", "b", "c"]),
        (JobQueueV3, "queue/1", ["c", "a", "b"]),
        (JobQueueV3, "queue/2", ["a", "b", "c"]),
        (JobQueueV3, "queue/3", ["a", "b", "c"]),
    ],
)
def test_expired_jobs_go_first_once_the_log_has_switched(version, log_format, expected):
    queue = on_log(version, log_format)
    for body in "a", "b", "c":
        send(queue, Enqueue, body=body)
    send(queue, Claim, lease_ms=100)
    send(queue, Claim, lease_ms=100)

    pass_time(queue, 100 + CLOCK_MARGIN_MS)

    assert expected == [send(queue, Claim, lease_ms=100)["body"] for _ in expected]


def test_a_retry_gets_the_first_answer_for_five_minutes(queue):
    command = encode(Enqueue("order-17", body="mail"))
    pass_time(queue, 9_999)
    assert queue.apply(command) == b"1"

    pass_time(queue, 300_000)
    assert queue.apply(command) == b"1"

    pass_time(queue, 10_000)
    assert queue.next_deadline() is None
    assert queue.apply(command) == b"2"


@pytest.mark.parametrize("claimed_under", ["queue/1", "queue/2", "queue/3"])
@pytest.mark.parametrize("end", ["acknowledged", "expired", "claimed again"])
def test_a_repeated_claim_gets_its_job_until_the_lease_ends(tmp_path, claimed_under, end):
    claim = encode(Claim("worker-17", lease_ms=100))
    old = on_log(JobQueueV3, claimed_under)
    send(old, Enqueue, body="mail")
    send(old, Enqueue, body="invoice")
    first_answer = old.apply(claim)
    queue = upgraded(old, tmp_path / "state")
    assert queue.apply(claim) == first_answer

    if end == "acknowledged":
        send(queue, Ack, job=1, attempt=1)
    else:
        pass_time(queue, 100 + CLOCK_MARGIN_MS)
    if end == "claimed again":
        assert send(queue, Claim, lease_ms=100)["id"] == 1

    counts = queue.query(b"counts")
    assert queue.apply(claim) == b"null"
    assert queue.query(b"counts") == counts


@pytest.mark.parametrize("log_format", ["queue/1", "queue/2"])
def test_a_repeated_claim_gets_the_first_answer_until_the_log_has_switched(log_format):
    claim = encode(Claim("worker-17", lease_ms=100))
    queue = on_log(JobQueueV3, log_format)
    send(queue, Enqueue, body="mail")
    first_answer = queue.apply(claim)

    pass_time(queue, 100 + CLOCK_MARGIN_MS)

    assert queue.apply(claim) == first_answer


def test_a_repeated_claim_that_found_nothing_takes_no_job(queue):
    claim = encode(Claim("worker-17", lease_ms=100))
    queue.apply(claim)

    send(queue, Enqueue, body="mail")

    assert queue.apply(claim) == b"null"


def test_workers_empty_a_backlog_that_is_larger_than_the_memory_for_requests(monkeypatch):
    monkeypatch.setattr(request_ids, "MAX_BYTES", 100_000)
    queue = on_log(JobQueueV3, "queue/3")
    body = "x" * 100_000
    for _ in range(30):
        send(queue, Enqueue, body=body)

    for number in range(1, 31):
        assert send(queue, Claim, lease_ms=100) == {"id": number, "body": body, "attempt": 1}
        assert send(queue, Ack, job=number, attempt=1) is True

    assert queue.prometheus_metrics()["queue_request_bytes"] < len(body)


@pytest.mark.parametrize("version", [JobQueueV2, JobQueueV3])
def test_the_switch_frees_a_queue_that_remembered_bodies_have_filled(
    version, tmp_path, monkeypatch
):
    monkeypatch.setattr(request_ids, "MAX_BYTES", 100_000)
    old = on_log(version, "queue/2")
    send(old, Enqueue, body="x" * 100_000)
    send(old, Enqueue, body="mail")
    send(old, Claim, lease_ms=100)
    with pytest.raises(Rejected, match="too many recent requests"):
        send(old, Claim, lease_ms=100)

    queue = upgraded(old, tmp_path / "state")

    assert send(queue, Claim, lease_ms=100)["body"] == "mail"
    pass_time(queue, 310_000)
    assert queue.prometheus_metrics()["queue_request_bytes"] == 0


def test_a_request_id_serves_one_command(queue):
    queue.apply(encode(Enqueue("order-17", body="mail")))

    with pytest.raises(Rejected, match="belongs to another command"):
        queue.apply(encode(Enqueue("order-17", body="invoice")))


def test_a_full_memory_rejects_new_requests_and_answers_retries(queue, monkeypatch):
    monkeypatch.setattr(request_ids, "MAX_BYTES", 1)
    command = encode(Enqueue("order-17", body="mail"))
    queue.apply(command)

    with pytest.raises(Rejected, match="too many recent requests"):
        send(queue, Enqueue, body="invoice")
    assert queue.apply(command) == b"1"

    pass_time(queue, 310_000)
    assert send(queue, Enqueue, body="invoice") == 2


def test_a_full_memory_lets_a_worker_acknowledge_its_job(queue, monkeypatch):
    send(queue, Enqueue, body="mail")
    send(queue, Claim, lease_ms=100)
    monkeypatch.setattr(request_ids, "MAX_BYTES", 1)
    ack = encode(Ack("done-17", job=1, attempt=1))

    assert queue.apply(ack) == b"true"

    assert queue.apply(ack) == b"true"
    with pytest.raises(Rejected, match="too many recent requests"):
        send(queue, Ack, job=1, attempt=1)


def test_a_snapshot_keeps_jobs_leases_and_requests(queue, tmp_path):
    command = encode(Enqueue("order-17", body="mail"))
    queue.apply(command)
    send(queue, Enqueue, body="invoice")
    send(queue, Claim, lease_ms=100)
    queue.save(tmp_path / "state")

    loaded = type(queue)()
    loaded.load(tmp_path / "state")
    pass_time(loaded, 100 + CLOCK_MARGIN_MS)

    assert loaded.apply(command) == b"1"
    assert send(loaded, Claim, lease_ms=100) == {"id": 1, "body": "mail", "attempt": 2}
    assert send(loaded, Enqueue, body="photo") == 3


def test_the_gauges_count_the_jobs(queue):
    for body in "a", "b", "c":
        send(queue, Enqueue, body=body)
    send(queue, Claim, lease_ms=100)

    gauges = queue.prometheus_metrics()

    assert (gauges["queue_ready_jobs"], gauges["queue_leased_jobs"]) == (2, 1)


@pytest.mark.parametrize(
    "command",
    [
        b"nonsense",
        b'{"op": "claim", "lease_ms": 100}',
        b'{"op": "claim", "request_id": "a", "lease_ms": 0}',
        b'{"op": "claim", "request_id": "a", "lease_ms": 100, "limit": 5}',
        b'{"op": "enqueue", "request_id": "a", "body": "\xff"}',
        b'{"op": "enqueue", "request_id": "a", "body": "\\ud800"}',
        pytest.param(b'{"body": ' + b"[" * 100_000, id="deep"),
    ],
)
def test_a_malformed_command_is_rejected(queue, command):
    with pytest.raises(Rejected):
        queue.apply(command)

    assert queue.next_deadline() is None
