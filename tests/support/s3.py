"""An S3-compatible server on loopback: moto's, in threads of the test's process.

    with S3Server() as s3:
        s3.use(monkeypatch)  # or pass `s3.env` to a subprocess
        connect(Shop, directory, backup=s3.url("shop")).serve()

Without the variables of `env`, a client would look for credentials on the network.
"""

from __future__ import annotations

import os
import threading
import uuid
from urllib.parse import urlencode

from werkzeug.serving import WSGIRequestHandler, make_server
from werkzeug.test import Client
from werkzeug.wrappers import Request, Response

SECRET = "dummy-secret-of-the-tests"
_OF_AN_OBJECT = {"ETag": '"0"', "Last-Modified": "Tue, 01 Jan 2030 00:00:00 GMT"}


class _Quiet(WSGIRequestHandler):
    def log(self, *arguments):
        pass


class S3Server:
    """Has one new bucket. A test may set the switches at any time."""

    def __init__(self):
        from moto.moto_server.werkzeug_app import create_backend_app  # takes a second

        self.is_down = False
        """Every request gets the status 503."""
        self.is_silent = False
        """Requests get no answer until the server stops."""
        self.ignores_conditions = False
        """A conditional write overwrites, as on some S3-compatible servers."""
        self.answers_to_lose = 0
        """So many writes take effect, and then get the status 503."""
        self.refusal = None
        """A status and a body, which every request gets."""
        self.is_basic = False
        """Checksums and bulk deletes get the status 501."""
        self.barrier = None
        """A `threading.Barrier` at which every request waits."""
        self.headers = {}
        """Those of the last request."""
        self.requests = []
        """The method and the path of each request, also during an outage."""
        self.bucket = f"bucket-{uuid.uuid4().hex[:12]}"  # moto's buckets are global in a process
        self._moto = Client(create_backend_app("s3"), use_cookies=False)
        self._lock = threading.Lock()  # moto checks a condition and writes in two steps
        self._stopped = threading.Event()
        self._server = make_server("127.0.0.1", 0, self._serve, True, request_handler=_Quiet)
        self._thread = threading.Thread(target=self._server.serve_forever, args=[0.02], daemon=True)
        self.endpoint = f"http://127.0.0.1:{self._server.server_port}"
        self.env = {
            "AWS_ENDPOINT_URL": self.endpoint,
            "AWS_ACCESS_KEY_ID": "dummy",
            "AWS_SECRET_ACCESS_KEY": SECRET,
            "AWS_REGION": "us-east-1",
            "NO_PROXY": "127.0.0.1",
        }

    def __enter__(self):
        assert self._moto.put(f"/{self.bucket}", base_url=self.endpoint).status_code == 200
        self._thread.start()
        return self

    def __exit__(self, *exc):
        self._stopped.set()
        self._server.shutdown()
        self._thread.join()

    def use(self, monkeypatch):
        """Point this process and its children at the server, and at no other."""
        for name in [name for name in os.environ if name.startswith("AWS_")]:
            monkeypatch.delenv(name)
        for name, value in self.env.items():
            monkeypatch.setenv(name, value)

    def url(self, prefix="backup", **parameters):
        """Return the URL of a backup; it names the endpoint, and the credentials are in `env`."""
        query = urlencode({"endpoint": self.endpoint, **parameters}, safe=":/")
        return f"s3://{self.bucket}/{prefix}?{query}"

    def fill(self, keys):
        """Store empty objects, much faster than requests would."""
        from moto.core import DEFAULT_ACCOUNT_ID
        from moto.s3.models import s3_backends

        for key in keys:
            s3_backends[DEFAULT_ACCOUNT_ID]["aws"].put_object(self.bucket, key, b"")

    def _serve(self, environ, start_response):
        return self._answer(Request(environ))(environ, start_response)

    def _answer(self, request):
        self.requests.append((request.method, request.path))
        body, headers = request.get_data(), dict(request.headers)
        self.headers = headers
        if self.barrier:
            self.barrier.wait()
        if self.is_basic and (request.method == "POST" or "X-Amz-Checksum-Sha256" in headers):
            return Response("<Error><Code>NotImplemented</Code></Error>", 501)
        if self.is_silent:
            self._stopped.wait()
        if self.is_down or self._stopped.is_set():
            return Response(status=503)
        if self.refusal:
            return Response(self.refusal[1], self.refusal[0], _OF_AN_OBJECT)
        if self.ignores_conditions:
            headers.pop("If-None-Match", None)
        with self._lock:
            answer = self._moto.open(
                request.environ["RAW_URI"],
                self.endpoint,
                method=request.method,
                headers=headers,
                data=body,
            )
            if request.method == "PUT" and self.answers_to_lose:
                self.answers_to_lose -= 1
                return Response(status=503)
        return answer
