"""Versions of a machine: sound upgrades whose answers differ, and upgrades with one mistake."""

from __future__ import annotations

import json
import re

import attrs
from conformance.plugins.custom import DurableBank
from hypothesis import strategies as st

from dengine_sm import Rejected, SimpleStateMachine
from dengine_sm.conformance import Workload

COMMANDS = [f"{verb} {name}" for verb in ("open", "close", "freeze") for name in ("ann", "bob")]
COMMANDS += [f"pay {name} {euros}" for name in ("ann", "bob") for euros in (1, 20, 5000)]


class First(SimpleStateMachine):
    """Accounts as `[number, euros]`, by name. No read shows the next number."""

    snapshot_format = "accounts/1"
    workload = Workload("accounts", st.sampled_from(COMMANDS).map(str.encode), queries=[b"all"])
    earlier = finding = None

    def __init__(self):
        self.accounts, self.opened = {}, 0

    def apply(self, command):
        match command.decode("latin-1").split(" "):
            case ["open", name] if name not in self.accounts:
                self.opened += 1
                self.accounts[name] = [self.opened, 0]
                return b"%d" % self.opened
            case ["close", name] if name in self.accounts:
                del self.accounts[name]
            case ["pay", name, euros] if name in self.accounts and re.fullmatch(
                "[0-9]{1,9}", euros
            ):
                self.pay(self.accounts[name], int(euros))
            case _:
                raise Rejected("unknown")
        return None

    def pay(self, account, euros):
        account[1] += euros

    def query(self, query):
        rows = sorted(self.accounts.items())
        return "\n".join(f"{name} #{number}: {euros}" for name, (number, euros) in rows).encode()

    def save(self, path):
        path.write_text(json.dumps([self.accounts, self.opened]))

    def load(self, path):
        self.accounts, self.opened = json.loads(path.read_text())
        if self.loaded_format != self.snapshot_format:
            self.convert()


class Limited(First):
    """It has a new command and a new limit."""

    snapshot_format, readable_formats, earlier = "accounts/2", ("accounts/1",), First

    def apply(self, command):
        return b"frozen" if command.startswith(b"freeze") else super().apply(command)

    def pay(self, account, euros):
        if euros > 999 and self.entry.format != "accounts/1":
            raise Rejected("too much")
        super().pay(account, euros)

    def convert(self):
        pass


class InCents(Limited):
    """It answers with JSON in another unit, and with a count and a time that were not stored."""

    def apply(self, command):
        answer = super().apply(command)
        for account in self.accounts.values():
            account += [0, self.entry.time_ms][len(account) - 2 :]
        return answer

    def pay(self, account, euros):
        account[1:] = account[1] + 100 * euros, account[2] + 1, self.entry.time_ms

    def query(self, query):
        names = "number", "cents", "payments", "changed"
        rows = {name: dict(zip(names, one, strict=True)) for name, one in self.accounts.items()}
        return json.dumps(rows, sort_keys=True).encode()

    def convert(self):
        for account in self.accounts.values():
            account[1:] = 100 * account[1], min(account[1], 1), None


class LosesAll(InCents):
    finding = "the state after an upgrade from 'accounts/1', by its snapshot"

    def convert(self):
        self.__init__()


class KeepsTheUnit(InCents):
    finding = LosesAll.finding

    def convert(self):
        for account in self.accounts.values():
            account += 0, None


class SwapsTwoFields(InCents):
    finding = LosesAll.finding

    def convert(self):
        for account in self.accounts.values():
            account.reverse()
        super().convert()


class GuessesTheNextNumber(InCents):
    finding = LosesAll.finding

    def convert(self):
        super().convert()
        self.opened = max((one[0] for one in self.accounts.values()), default=0)


class DropsEmptyAccounts(InCents):
    finding = LosesAll.finding

    def convert(self):
        super().convert()
        self.accounts = {name: one for name, one in self.accounts.items() if one[1]}


class ConvertsToTuples(Limited):
    finding = "apply fails"

    def convert(self):
        self.accounts = {name: tuple(one) for name, one in self.accounts.items()}


class LimitsOldCommands(Limited):
    finding = "test Entry.format"

    def pay(self, account, euros):
        if euros > 999:
            raise Rejected("too much")
        super().pay(account, euros)


class KeepsItsFormat(LimitsOldCommands):
    finding = "so raise its number, and list"
    snapshot_format, readable_formats = "accounts/1", ()


class ListsAnotherFormat(Limited):
    finding, readable_formats = "that it lists 'accounts/1'", ("accounts/0",)


class SecondBank(DurableBank):
    snapshot_format, readable_formats, earlier = "bank/2", ("bank/1",), DurableBank
    workload = attrs.evolve(DurableBank.workload, is_bounded=True)

    def dump(self):
        return super().dump() + "\n"


class ReadsNoOldFileAtStart(SecondBank):
    finding = "by its state on disk"

    def start(self):
        super().start()
        if (path := self.directory / "bank").exists() and not path.read_text().endswith("\n"):
            self.opened = 0


UPGRADES = [one for one in [*globals().values()] if getattr(one, "earlier", None)]
