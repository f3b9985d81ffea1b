"""The booking in Flask. `gunicorn_conf.py` shows how to run it.

Under `flask run --debug`, call `serve()` only if `werkzeug.serving.is_running_from_reloader()`.
Otherwise the process that watches your files serves too, with outdated code.
"""

from flask import Flask, request
from flask.typing import ResponseReturnValue
from pydantic import ValidationError

from dengine_sm import ClientError, CommitLogError, Rejected, connect
from tickets.shop import DATA, Booking, Shop, status_of

shop = connect(Shop, DATA)
app = Flask(__name__)


@app.post("/tickets")
def book() -> ResponseReturnValue:
    """Book a seat."""
    key = request.headers.get("Idempotency-Key", "")
    if not 1 <= len(key) <= 255:
        return {"detail": "expected an Idempotency-Key of 1 to 255 characters"}, 422
    try:
        ticket = shop.once(key).execute(Shop.book, Booking.model_validate_json(request.data))
    except ValidationError as error:
        return {"detail": str(error)}, 422
    except (Rejected, ClientError, CommitLogError) as error:
        return {"detail": str(error)}, status_of(error)
    return ticket.model_dump(mode="json"), 201
