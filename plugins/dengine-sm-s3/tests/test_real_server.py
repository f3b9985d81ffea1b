"""The target against MinIO. Every test has an explicit endpoint and dummy credentials."""

from contextlib import closing

import pytest
from dengine_sm_s3 import ObjectStoreTarget
from support.minio import run_minio

from dengine_sm.backup import ObjectExistsError, ObjectMissingError, TargetUnavailableError
from dengine_sm.conformance import BackupTargetTests
from dengine_sm.node._backup.protocols import RealClock
from dengine_sm.node._backup.retries import RetryingTarget

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with run_minio(tmp_path_factory.mktemp("minio")) as running:
        yield running


@pytest.fixture
def minio(server, monkeypatch):
    server.use(monkeypatch)
    return server


class TestContract(BackupTargetTests):
    @pytest.fixture
    def open_backup_target(self, minio):
        bucket = minio.new_bucket()
        return lambda name: ObjectStoreTarget(minio.url(bucket, name))


def test_a_bucket_with_object_lock_takes_objects_and_keeps_deleted_ones(minio):
    bucket = minio.new_bucket(is_locked=True)
    with closing(ObjectStoreTarget(minio.url(bucket))) as target:
        for name in "abc":
            target.create(name, b"first")
        with pytest.raises(ObjectExistsError):
            target.create("a", b"second")
        stored = minio.client.head_object(Bucket=bucket, Key="backup/a", ChecksumMode="ENABLED")

        target.delete("a")
        target.delete_many(["b", "d"])

        assert stored["ChecksumSHA256"] and stored["ObjectLockMode"] == "COMPLIANCE"
        assert target.list("") == ["c"]
        with pytest.raises(ObjectMissingError):
            target.read("a")
        target.create("a", b"second")
    versions = minio.client.list_object_versions(Bucket=bucket, Prefix="backup/b")["Versions"]
    assert len(versions) == 1


def test_the_server_encrypts_if_a_variable_asks_for_it(minio, monkeypatch):
    bucket = minio.new_bucket()
    monkeypatch.setenv("AWS_SERVER_SIDE_ENCRYPTION", "aws:kms")
    monkeypatch.setenv("AWS_SSE_KMS_KEY_ID", "dummy-key")
    with closing(ObjectStoreTarget(minio.url(bucket))) as target:
        target.create("a", b"secret")

        assert target.read("a") == b"secret"
    stored = minio.client.head_object(Bucket=bucket, Key="backup/a")
    assert stored["ServerSideEncryption"] == "aws:kms"


def test_a_listing_begins_after_any_name(minio):
    names = sorted(["a-b", "a.b", "a/0", "a/09", "a/1", "a/10/x", "a/z", "a0", "azzz", "b/a"])
    with closing(ObjectStoreTarget(minio.url(minio.new_bucket(), "my%20shop/ü"))) as target:
        for name in names:
            target.create(name, b"")

        for prefix in ("", "a", "a/", "a/0", "a/1", "b", "c/"):
            for after in ("", "a", "a/", "a/.", "a/0~", "a/10/", *names):
                expected = [one for one in names if one.startswith(prefix) and one > after]
                assert expected == target.list_from(prefix, after), (prefix, after)


def test_a_wrong_bucket_or_key_is_no_empty_backup(minio, monkeypatch):
    bucket = minio.new_bucket()
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "another-dummy")
    denied = ObjectStoreTarget(minio.url(bucket))
    minio.use(monkeypatch)

    for target in (denied, ObjectStoreTarget(minio.url("no-such-bucket"))):
        with closing(target):
            for call in (target.list, target.read):
                with pytest.raises(
                    TargetUnavailableError, match=r"NoSuchBucket|SignatureDoesNot"
                ) as caught:
                    call("a")
                assert caught.value.is_lasting is (target is denied)


def test_a_request_waits_for_a_missing_bucket(minio):
    def pause(_):
        minio.client.create_bucket(Bucket="comes-and-goes")

    with closing(ObjectStoreTarget(minio.url("comes-and-goes"))) as target:
        retrying = RetryingTarget(target, RealClock(), lambda: 100, pause)
        assert retrying.list("") == []
        minio.client.delete_bucket(Bucket="comes-and-goes")

        assert retrying.list("") == []
