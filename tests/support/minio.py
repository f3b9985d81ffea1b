"""A real S3 server on loopback: MinIO, with dummy credentials and without its calls home."""

from __future__ import annotations

import base64
import os
import shutil
import subprocess
import uuid
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest

from support.polling import until
from support.ports import free_port

MINIO = os.environ.get("MINIO") or shutil.which("minio")
_USER, _SECRET = "dummy", "dummy-secret-of-the-tests"


class Minio:
    """The address of a running server, and a client that sets buckets up."""

    def __init__(self, port: int) -> None:
        import botocore.config
        import botocore.session

        self.endpoint = f"http://127.0.0.1:{port}"
        self.client: Any = botocore.session.Session().create_client(
            "s3",
            "us-east-1",
            endpoint_url=self.endpoint,
            aws_access_key_id=_USER,
            aws_secret_access_key=_SECRET,
            config=botocore.config.Config(proxies={}, defaults_mode="legacy"),
        )

    def use(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """Point this process and its children at the server, and at no other."""
        for name in [name for name in os.environ if name.startswith("AWS_")]:
            monkeypatch.delenv(name)
        monkeypatch.setenv("AWS_ENDPOINT_URL", self.endpoint)
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", _USER)
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", _SECRET)
        monkeypatch.setenv("NO_PROXY", "127.0.0.1")

    def new_bucket(self, *, is_locked: bool = False) -> str:
        """Create a bucket, if asked with a default retention of Object Lock."""
        name = f"bucket-{uuid.uuid4().hex[:12]}"
        self.client.create_bucket(Bucket=name, ObjectLockEnabledForBucket=is_locked)
        if is_locked:
            rule = {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 1}}
            self.client.put_object_lock_configuration(
                Bucket=name, ObjectLockConfiguration={"ObjectLockEnabled": "Enabled", "Rule": rule}
            )
        return name

    def url(self, bucket: str, prefix: str = "backup") -> str:
        """Return the URL of a backup."""
        return f"s3://{bucket}/{prefix}?endpoint={self.endpoint}"


@contextmanager
def run_minio(directory: Path) -> Iterator[Minio]:
    """Run a server; skip the test without the program."""
    if MINIO is None:
        pytest.skip(
            "needs the program minio, as in conda-forge's minio-server, on PATH or in MINIO"
        )
    port = free_port()
    variables = {
        "HOME": str(directory),
        "PATH": os.defpath,
        "MINIO_ROOT_USER": _USER,
        "MINIO_ROOT_PASSWORD": _SECRET,
        "MINIO_KMS_SECRET_KEY": f"dummy-key:{base64.b64encode(bytes(32)).decode()}",
        "MINIO_UPDATE": "off",
        "MINIO_CALLHOME_ENABLE": "off",
        "MINIO_BROWSER": "off",
        "MINIO_CI_CD": "on",  # takes less memory, and accepts the root disk
    }
    command = [MINIO, "server", "--quiet", "--address", f"127.0.0.1:{port}", directory / "data"]
    with subprocess.Popen(command, env=variables) as process:

        def is_ready() -> bool:
            assert process.poll() is None, "minio has ended"
            with closing(HTTPConnection("127.0.0.1", port, timeout=30)) as connection:
                try:
                    connection.request("GET", "/minio/health/cluster")
                    return connection.getresponse().status == 200
                except ConnectionError:
                    return False

        try:
            until(is_ready)
            with closing((server := Minio(port)).client):
                yield server
        finally:
            process.kill()
