"""Variants of `Tally` that break the rules of reproducible snapshots or of `get_many`."""

import gzip
import json
from functools import partial

from hypothesis import strategies as st
from support.tallies import KEYS, Tally

from dengine_sm import Survives
from dengine_sm.conformance import Workload
from dengine_sm.conformance._subject.subject import Subject

WORKLOAD = Workload(
    "tallies",
    st.sampled_from(KEYS),
    {"all": lambda machine: machine.get_many(KEYS), "a": lambda machine: machine.get(b"a")},
)


class InOrderOfArrival(Tally):
    def packed(self, counts):
        return gzip.compress(json.dumps(counts).encode(), mtime=0)


class InOrderOfHashes(Tally):
    def packed(self, counts):
        return gzip.compress(
            json.dumps({k: counts[k] for k in sorted(counts, key=hash)}).encode(), mtime=0
        )


class WithTheTime(Tally):
    def packed(self, counts):
        # None means the current time, which is the default only before Python 3.14.
        return gzip.compress(json.dumps(counts, sort_keys=True).encode(), mtime=None)


class SortsTheKeys(Tally):
    def get_many(self, keys):
        return super().get_many(sorted(keys))


class ReadsOneByOne(Tally):
    def get_many(self, keys):
        return [self.get(key) for key in keys]


def subject_of(machine):
    workload = Workload(
        "tallies", WORKLOAD.commands, {key.hex(): partial(_get, key) for key in KEYS}
    )
    return Subject(machine, Survives.NOTHING, workload, partial(subject_of, machine))


def _get(key, machine):
    return machine.get(key)
