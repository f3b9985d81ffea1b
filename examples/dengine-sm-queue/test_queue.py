"""Unit tests of the queue. They call the machine directly, and move its clock."""

from uuid import uuid4

import pytest
from dengine_sm_queue import request_ids
from dengine_sm_queue.machine import CLOCK_MARGIN_MS, JobQueue
from dengine_sm_queue.messages import Ack, Claim, Enqueue
from dengine_sm_queue.version2 import JobQueueV2
from msgspec.json import decode, encode

from dengine_sm import Entry, Rejected, pass_time


@pytest.fixture
def queue():
    queue = JobQueueV2()
    pass_time(queue, 0)  # gives the machine its first entry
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
    ],
)
def test_expired_jobs_go_first_once_the_log_has_switched(version, log_format, expected):
    queue = version()
    queue.entry = Entry(index=1, term=1, time_ms=0, elapsed_ms=0, data=b"", format=log_format)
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

    loaded = JobQueueV2()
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
