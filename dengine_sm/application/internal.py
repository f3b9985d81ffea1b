"""What the node, the server, the clients and the kit use of applications. Not public."""

# ruff: noqa: F401 - every import is an export

from dengine_sm.application._containers import layout
from dengine_sm.application._containers.containers import Changes
from dengine_sm.application._containers.table import items_among
from dengine_sm.application._model import decimals, migration
from dengine_sm.application._model.binding import Binding, Limits
from dengine_sm.application._model.migration import Declarations, declarations_of
from dengine_sm.application._model.offers import offer_of
from dengine_sm.application._model.operations import Parsed, own_method
from dengine_sm.application._model.scope import OwnRows, Scope
from dengine_sm.application._model.tasks import CURRENT
from dengine_sm.application._model.timers import Reader, Scheduled
from dengine_sm.application._runtime import browse, calls, effects, erasing, flat, jobs, stored
from dengine_sm.application._runtime.calls import Call, check_key, close_sessions
from dengine_sm.application._runtime.effects import Effect, notes_of
from dengine_sm.application._runtime.evaluation import Answer, Evaluation
from dengine_sm.application._runtime.history import History
from dengine_sm.application._runtime.host import logger
from dengine_sm.application._runtime.plan import Plan, plan_of
from dengine_sm.application._runtime.reading import PatchedView, ReadableState
from dengine_sm.application._runtime.watchdog import Watchdog
from dengine_sm.application._runtime.watching import ReadSet
from dengine_sm.application._types import models, records
from dengine_sm.application._types.hints import is_alias, unqualified
from dengine_sm.application._types.models import is_model
from dengine_sm.application._types.records import compared, has_fields, is_record, values_of
from dengine_sm.application._types.structures import structure_for
from dengine_sm.application._types.values import (
    JSON,
    Model,
    Record,
    Scalar,
    Structure,
    type_of,
    unaliased,
)
