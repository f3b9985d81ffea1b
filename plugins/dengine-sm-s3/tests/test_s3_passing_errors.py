"""An error that passes leaves no lasting conclusion, and one that lasts is known as such."""

from contextlib import closing

import pytest
from dengine_sm_s3 import ObjectStoreTarget
from support.s3 import S3Server
from werkzeug.wrappers import Response

from dengine_sm.backup import ObjectExistsError, TargetUnavailableError
from dengine_sm.errors import StorageError

pytestmark = pytest.mark.slow

CHECKSUM = "X-Amz-Checksum-Sha256"


def error_body(code):
    return f"<Error><Code>{code}</Code></Error>"


class FailingServer(S3Server):
    def __init__(self):
        super().__init__()
        self.next_answers = []

    def _answer(self, request):
        if not self.next_answers:
            return super()._answer(request)

        request.get_data()
        status, body = self.next_answers.pop(0)
        return Response(body, status)


@pytest.fixture
def s3(monkeypatch):
    with FailingServer() as server:
        server.use(monkeypatch)
        yield server


@pytest.fixture
def target(s3):
    with closing(ObjectStoreTarget(s3.url())) as opened:
        yield opened


def test_an_error_keeps_a_code_that_is_no_single_word(s3, target):
    for code in "KMS.DisabledException", "Client.Invalid-Key":
        s3.refusal = 400, error_body(code)

        with pytest.raises(TargetUnavailableError) as caught:
            target.create("first", b"x")

        assert str(caught.value).endswith(f"400 Bad Request ({code})")


def test_uploads_keep_their_checksum_after_a_passing_400(s3, target):
    target.create("first", b"x")

    for code in "RequestTimeout", "IncompleteBody", "ExpiredToken":
        s3.next_answers = [(400, error_body(code))]
        with pytest.raises(TargetUnavailableError, match=code) as caught:
            target.create(code, b"x")
        assert not caught.value.is_lasting

    for number in range(5):
        s3.next_answers = [(400, "<html>Bad Request</html>")]
        target.create(f"repeated-{number}", b"x")
        target.create(f"later-{number}", b"x")
        assert CHECKSUM in s3.headers


def test_a_server_without_checksums_soon_gets_each_upload_once(s3, target):
    s3.is_basic = True
    for name in "abc":
        target.create(name, b"x")
    s3.requests.clear()

    target.create("d", b"x")

    assert len(s3.requests) == 1


def test_a_conflict_is_no_existing_object_and_passes_no_probe(s3, target):
    s3.ignores_conditions = True
    for body in error_body("OperationAborted"), "Conflict":
        s3.refusal = 409, body
        with pytest.raises(TargetUnavailableError, match="409"):
            target.create("a", b"x")

    s3.refusal = None
    with pytest.raises(StorageError, match="ignores conditional writes"):
        target.create("a", b"x")

    s3.refusal = 409, error_body("BlobAlreadyExists")
    with pytest.raises(ObjectExistsError):
        target.create("a", b"x")


def test_a_wrong_region_or_token_is_lasting_until_the_action_has_worked(s3, target):
    refusals = [
        (301, "PermanentRedirect", "set the bucket's region"),
        (400, "AuthorizationHeaderMalformed", "set the bucket's region"),
        (400, "ExpiredToken", "ExpiredToken"),
    ]
    for is_lasting in True, False:
        for status, code, text in refusals:
            s3.refusal = status, error_body(code)
            with pytest.raises(TargetUnavailableError, match=text) as caught:
                target.list("")
            assert caught.value.is_lasting == is_lasting

        s3.refusal = None
        assert target.list("") == []


def test_a_web_page_is_no_empty_listing_after_a_real_one(s3, target):
    page = 200, "<html><body>Back soon</body></html>"
    target.create("a", b"x")
    assert target.list("") == ["a"]

    for s3.refusal in page, (503, ""):
        s3.next_answers = [page]
        with pytest.raises(TargetUnavailableError):
            target.list("")
