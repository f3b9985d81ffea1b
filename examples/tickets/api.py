"""The shop in FastAPI. In `examples/`, run `uvicorn tickets.api:app --workers 3`."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Annotated

from fastapi import FastAPI, Header, Request
from fastapi.responses import JSONResponse
from pydantic import BaseModel

from dengine_sm import ClientError, CommitLogError, DEngineError, Rejected, connect_async
from tickets.shop import DATA, Booking, Shop, Ticket, status_of

shop = connect_async(Shop, DATA)


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    """Make this worker the service, which deploys the code and sends the mail."""
    async with shop.serve():
        yield


app = FastAPI(title="Tickets", lifespan=lifespan)


class Tickets(BaseModel):
    """A page; pass `cursor` as `after` for the next one."""

    tickets: list[Ticket]
    cursor: str | None


@app.post("/tickets", status_code=201)
async def book(
    booking: Booking, idempotency_key: Annotated[str, Header(min_length=1, max_length=255)]
) -> Ticket:
    """Book a seat. After a 503 or a lost response, repeat the request with the same key."""
    return await shop.once(idempotency_key).execute(Shop.book, booking)


@app.get("/tickets/{number}")
async def ticket(number: int) -> Ticket:
    """Return one ticket."""
    return await shop.query(Shop.ticket, number)


@app.get("/tickets")
async def tickets_of(email: str, after: str | None = None) -> Tickets:
    """List a customer's tickets, newest first."""
    page = await shop.query(Shop.tickets_of, email, after)
    return Tickets(tickets=[ticket for _, ticket in page.items], cursor=page.cursor)


@app.get("/ready")
async def ready() -> JSONResponse:
    """Tell a load balancer whether to send requests here."""
    with suppress(DEngineError):
        if (await shop.status())["ready"]:
            return JSONResponse({"ready": True})
    return JSONResponse({"ready": False}, 503)


@app.exception_handler(Rejected)
@app.exception_handler(ClientError)
@app.exception_handler(CommitLogError)
async def refuse(request: Request, error: Exception) -> JSONResponse:
    """Turn an error into its status."""
    return JSONResponse({"detail": str(error)}, status_of(error))
