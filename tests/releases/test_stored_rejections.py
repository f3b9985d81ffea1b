"""A stored answer names the module of its rejection, so those names are part of the format."""

import pickle
import subprocess
import sys

import pytest

from dengine_sm import CustomRejected, Rejected
from dengine_sm._adapters.rejected import is_deploy_pending
from dengine_sm._base.codec import decode_pair, encode
from dengine_sm.application import (
    CodeNotDeployed,
    DeployPending,
    IdempotencyKeyReused,
    IndexNotReady,
    UniqueViolation,
)
from dengine_sm.application.failures import _MigrationPending, answer_of, error_of

FAILURES = "dengine_sm.application.failures"
TABLE = "dengine_sm.application._containers.table"
PENDING = ["DeployPending", FAILURES]
STORED = [
    (Rejected("no"), [FAILURES]),
    (CodeNotDeployed("no"), [FAILURES]),
    (DeployPending("no"), [FAILURES]),
    (_MigrationPending("no"), [FAILURES, PENDING]),
    (IndexNotReady("no"), [TABLE, PENDING]),
    (UniqueViolation("no", index="email"), [TABLE]),
    (IdempotencyKeyReused("no"), ["dengine_sm.application._runtime.idempotency"]),
    (CustomRejected("no", value=b"no"), ["dengine_sm._connect.custom_connection"]),
]
each_rejection = pytest.mark.parametrize(
    ("rejection", "origin"), STORED, ids=[type(rejection).__name__ for rejection, _ in STORED]
)


@each_rejection
def test_an_answer_names_the_stored_modules(rejection, origin):
    (name, _), observed = decode_pair(answer_of(rejection, None))

    assert (name, observed) == (type(rejection).__name__, origin)


@each_rejection
def test_a_stored_rejection_comes_back_as_its_class(rejection, origin):
    named_fields, _ = decode_pair(answer_of(rejection, None))
    stored = encode(named_fields) + encode(origin)

    assert type(error_of(stored)) is type(rejection)
    assert is_deploy_pending(stored) == isinstance(rejection, DeployPending)


@each_rejection
def test_the_stored_module_has_the_class(rejection, origin):
    assert type(pickle.loads(pickle.dumps(rejection))) is type(rejection)


def test_a_new_built_in_rejection_needs_a_stored_module():
    code = "import dengine_sm as d; type('New', (d.Rejected,), {'__module__': 'dengine_sm.node'})"

    ended = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)

    assert ended.stderr.endswith("KeyError: 'New'\n")
