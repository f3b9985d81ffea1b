"""The endpoints, each test on empty data and a clock of its own."""

from collections.abc import AsyncIterator, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import NoReturn

import httpx
import pytest

from dengine_sm import CommitLogError, DeployPending, Sandbox, sandbox
from tickets import api, django_app, flask_app

URL = "http://localhost"
BOOKING = {"show": "2030-01-01", "seat": 7, "email": "buyer@example.org"}


@pytest.fixture(autouse=True)
def mail(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tickets.shop.MAIL", tmp_path / "mail")


@pytest.fixture
def clock() -> Iterator[Sandbox]:
    with sandbox(api.shop, start=datetime(2029, 12, 30, 12, tzinfo=UTC), repeat=True) as clock:
        yield clock


@pytest.fixture
async def client(clock: Sandbox) -> AsyncIterator[httpx.AsyncClient]:
    transport = httpx.ASGITransport(api.app)
    async with httpx.AsyncClient(transport=transport, base_url=URL) as client:
        yield client


async def book(client: httpx.AsyncClient, key: str, seat: int = 7) -> httpx.Response:
    booking = BOOKING | {"seat": seat}
    return await client.post("/tickets", json=booking, headers={"Idempotency-Key": key})


async def test_the_shop_is_ready(client: httpx.AsyncClient) -> None:
    assert (await client.get("/ready")).status_code == 200


async def test_a_repeated_request_gets_the_same_ticket(client: httpx.AsyncClient) -> None:
    first, second = await book(client, "a"), await book(client, "a")

    assert (first.status_code, second.status_code) == (201, 201)
    assert first.json() == second.json() == (await client.get("/tickets/1")).json()


async def test_each_refusal_has_its_status(client: httpx.AsyncClient) -> None:
    await book(client, "a")

    assert (await book(client, "b")).status_code == 409
    assert (await book(client, "a", seat=8)).status_code == 422
    assert (await book(client, "c", seat=501)).status_code == 422
    assert (await book(client, "")).status_code == 422
    assert (await client.get("/tickets/2")).status_code == 404
    assert (await client.get("/tickets?email=buyer@example.org&after=!")).status_code == 400


async def test_a_reminder_is_sent_at_nine_on_the_day_of_the_show(
    client: httpx.AsyncClient, clock: Sandbox, tmp_path: Path
) -> None:
    def reminders() -> int:
        return sum("The show is today" in mail.read_text() for mail in tmp_path.glob("mail/*"))

    await book(client, "a")

    clock.advance_to(datetime.fromisoformat("2030-01-01 08:59+01:00"))
    assert reminders() == 0
    clock.advance(timedelta(minutes=1))
    assert reminders() == 1
    assert (await book(client, "b", seat=8)).json()["sold_at"] == "2030-01-01T08:00:00Z"


def wait_for_deploy(*args: object, **kwargs: object) -> NoReturn:
    raise DeployPending("a node still runs the earlier release")


async def test_a_pending_deploy_is_temporary(
    client: httpx.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(type(api.shop), "once", wait_for_deploy)

    assert (await book(client, "a")).status_code == 503


async def test_an_unreachable_log_is_temporary(
    client: httpx.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*args: object) -> NoReturn:
        raise CommitLogError("the log is out of reach")

    monkeypatch.setattr(type(api.shop), "once", fail)

    assert (await book(client, "a")).status_code == 503


async def test_a_lasting_refusal_is_not_temporary(
    client: httpx.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*args: object) -> NoReturn:
        raise CommitLogError("the log denies the permission", is_lasting=True)

    monkeypatch.setattr(type(api.shop), "once", fail)

    assert (await book(client, "a")).status_code == 500


async def test_pages_list_the_newest_tickets_first(client: httpx.AsyncClient) -> None:
    for seat in range(1, 26):
        await book(client, f"seat-{seat}", seat)

    first = (await client.get("/tickets?email=buyer@example.org")).json()
    rest = (await client.get(f"/tickets?email=buyer@example.org&after={first['cursor']}")).json()

    assert [ticket["seat"] for ticket in first["tickets"]] == [*range(25, 5, -1)]
    assert [ticket["seat"] for ticket in rest["tickets"]] == [5, 4, 3, 2, 1]
    assert rest["cursor"] is None


@pytest.fixture(params=[flask_app, django_app], ids=["flask", "django"])
def wsgi_client(request: pytest.FixtureRequest) -> Iterator[httpx.Client]:
    with sandbox(request.param.shop, repeat=True):
        yield httpx.Client(transport=httpx.WSGITransport(request.param.app), base_url=URL)


def test_a_blocking_view_has_the_same_statuses(wsgi_client: httpx.Client) -> None:
    requests = [("a", 7), ("a", 7), ("b", 7), ("a", 8), ("c", 501), ("", 9)]

    responses = [
        wsgi_client.post("/tickets", json=BOOKING | {"seat": seat}, headers={"Idempotency-Key": k})
        for k, seat in requests
    ]

    assert [response.status_code for response in responses] == [201, 201, 409, 422, 422, 422]
    assert responses[0].json() == responses[1].json()


def test_a_pending_deploy_is_temporary_in_a_blocking_view(
    wsgi_client: httpx.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(type(flask_app.shop), "once", wait_for_deploy)

    response = wsgi_client.post("/tickets", json=BOOKING, headers={"Idempotency-Key": "a"})

    assert response.status_code == 503
