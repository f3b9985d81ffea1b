"""The booking endpoint of examples/tickets on SQLAlchemy and PostgreSQL; see services.py.

It uses Core statements that are built once, which are faster than the ORM.
"""

from __future__ import annotations

import asyncio
import logging
import os
import uuid
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from typing import Annotated, Any

import sqlalchemy as sa
from fastapi import FastAPI, Header, HTTPException
from sqlalchemy.dialects.postgresql import JSONB, insert
from sqlalchemy.ext.asyncio import create_async_engine
from tickets.shop import Booking, Ticket, deliver

schema = sa.MetaData()
tickets = sa.Table(
    "tickets",
    schema,
    sa.Column("number", sa.BigInteger, sa.Identity(), primary_key=True),
    sa.Column("show", sa.Date, nullable=False),
    sa.Column("seat", sa.Integer, nullable=False),
    sa.Column("email", sa.Text, nullable=False),
    sa.Column("sold_at", sa.DateTime(timezone=True), nullable=False),
    sa.UniqueConstraint("show", "seat"),
    sa.Index("tickets_of", "email", "number"),
)
keys = sa.Table(
    "idempotency_keys",
    schema,
    sa.Column("key", sa.Text, primary_key=True),
    sa.Column("request", sa.Text, nullable=False),
    sa.Column("ticket", JSONB),
    sa.Column("used_at", sa.DateTime(timezone=True), server_default=sa.func.now()),
)
outbox = sa.Table(
    "outbox",
    schema,
    sa.Column("id", sa.Uuid, primary_key=True),
    sa.Column("email", sa.Text, nullable=False),
    sa.Column("number", sa.BigInteger, nullable=False),
)

_SELL = insert(tickets).on_conflict_do_nothing().returning(tickets.c.number)
_USE_KEY = insert(keys).on_conflict_do_nothing().returning(keys.c.key)
_ENQUEUE = sa.insert(outbox)
_BATCH = 200
_PENDING = sa.select(outbox.c.id).limit(_BATCH).with_for_update(skip_locked=True)
_DEQUEUE = sa.delete(outbox).where(outbox.c.id.in_(_PENDING)).returning(outbox)

engine = create_async_engine(os.environ["TICKETS_DATABASE"], pool_size=20, max_overflow=0)


def _deliver_all(rows: Sequence[Any]) -> None:
    for row in rows:
        deliver(str(row.id), row.email, row.number)


async def _send_receipts() -> None:
    while True:
        rows: Sequence[Any] = ()
        try:
            async with engine.begin() as database:
                rows = (await database.execute(_DEQUEUE)).all()
                await asyncio.to_thread(_deliver_all, rows)
        except Exception:
            logging.exception("receipts were not sent")
        if len(rows) < _BATCH:
            await asyncio.sleep(0.05)


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with engine.begin() as database:
        await database.execute(sa.select(sa.func.pg_advisory_xact_lock(1)))
        await database.run_sync(schema.create_all)
    sender = asyncio.create_task(_send_receipts())
    yield
    sender.cancel()
    await asyncio.wait([sender])
    await engine.dispose()


app = FastAPI(lifespan=lifespan)


@app.post("/tickets", status_code=201)
async def book(
    booking: Booking, idempotency_key: Annotated[str, Header(min_length=1, max_length=255)]
) -> Ticket:
    row, request = dict(booking, sold_at=datetime.now(UTC)), booking.model_dump_json()
    async with engine.connect() as database:
        number = await database.scalar(_SELL, row)
        ticket = None if number is None else Ticket(**row, number=number)
        answer = ticket and ticket.model_dump(mode="json")
        use = {"key": idempotency_key, "request": request, "ticket": answer}
        if await database.scalar(_USE_KEY, use):
            if ticket:
                receipt = {"id": uuid.uuid4(), "email": ticket.email, "number": number}
                await database.execute(_ENQUEUE, receipt)
            await database.commit()
        else:
            await database.rollback()
            first = (await database.execute(keys.select().filter_by(key=idempotency_key))).one()
            if first.request != request:
                raise HTTPException(422, "the key was used for another request")
            ticket = first.ticket and Ticket(**first.ticket)
    if ticket is None:
        raise HTTPException(409, f"seat {booking.seat} is taken")
    return ticket
