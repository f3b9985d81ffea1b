"""`POST /command` and `POST /session`, with retries across a kill."""

import base64
import json

from common import served
from scripts import has, http

ARGUMENTS = "--target", "./data", "--machine", "strict_shop:Sum"


def post(path, body=b"", **headers):
    headers.setdefault("Content_Type", "application/octet-stream")
    return http(f"http://{address}{path}", body, **headers)


def error_in(answer, status):
    assert answer[0] == status, answer
    return json.loads(answer[1])


with served(*ARGUMENTS) as address:
    assert post("/command", b"5") == (200, b"5")
    assert post("/command", b"0")[1] == b""
    error = has(error_in(post("/command", b"x"), 409), message="expected a number")
    assert base64.b64decode(error["fields"]["value"]) == b"expected a number"
    error_in(post("/command", b"5", Idempotency_Key="key"), 400)
    assert post("/command", b"5", Content_Type="text/plain")[0] == 415

    status, id = post("/session")
    assert status == 200
    in_session = f"/command?session={int(id)}&sequence="
    assert post(f"{in_session}1", b"7") == post(f"{in_session}1", b"7") == (200, b"12")
    assert post(f"{in_session}2", b"1") == (200, b"13")
    has(error_in(post(f"{in_session}1", b"7"), 410), error="SequencePassed")
    has(error_in(post("/command?session=999999&sequence=1", b"7"), 410), error="SessionExpired")

with served(*ARGUMENTS) as address:
    assert post(f"{in_session}2", b"1") == (200, b"13")
    assert http(f"http://{address}/query?q=total") == post("/query", b"total") == (200, b"13")
