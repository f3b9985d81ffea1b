"""Machines whose invariants break only after several calls on one row, or with similar names.

Each class is correct, and its subclass has the mistake.
"""

from __future__ import annotations

from datetime import date, timedelta

from dengine_sm import Machine, Rejected, command


def require(condition: object) -> None:
    if not condition:
        raise Rejected("not now")


class Folders(Machine):
    sizes: dict[str, int]
    used: int = 0

    @command
    def write(self, folder: str, name: str, size: int) -> None:
        require(folder and name and "/" not in folder and size > 0)
        self.used += size - self.sizes.get(f"{folder}/{name}", 0)
        self.sizes[f"{folder}/{name}"] = size

    @command
    def clear(self, folder: str) -> None:
        self.used -= sum(size for path, size in self.sizes.items() if path.split("/")[0] == folder)
        for path in [one for one in self.sizes if self._is_in(folder, one)]:
            del self.sizes[path]

    def _is_in(self, folder: str, path: str) -> bool:
        return path.split("/")[0] == folder

    def is_sound(self) -> bool:
        return self.used == sum(self.sizes.values())


class ClearsByPrefix(Folders):
    def _is_in(self, folder: str, path: str) -> bool:
        return bool(folder) and path.startswith(folder)


class Members(Machine):
    visits: dict[str, int]
    total: int = 0

    @command
    def join(self, name: str) -> None:
        require(name and self._key(name) not in self.visits)
        self.visits[name.lower()] = 0

    @command
    def visit(self, name: str) -> None:
        require(name.lower() in self.visits)
        self.visits[name.lower()] += 1
        self.total += 1

    def _key(self, name: str) -> str:
        return name.lower()

    def is_sound(self) -> bool:
        return self.total == sum(self.visits.values())


class JoinsInAnotherCase(Members):
    def _key(self, name: str) -> str:
        return name


class Grants(Machine):
    pairs: set[tuple[str, str]]
    index: set[str]

    @command
    def grant(self, user: str, role: str) -> None:
        require(user and role)
        self.pairs.add((user, role))
        self.index.add(self._key(user, role))

    def _key(self, user: str, role: str) -> str:
        return repr((user, role))

    def is_sound(self) -> bool:
        return len(self.pairs) == len(self.index)


class JoinsKeys(Grants):
    def _key(self, user: str, role: str) -> str:
        return f"{user}:{role}"


class Auctions(Machine):
    bids: dict[int, dict[str, int]]
    best: dict[int, list[int]]
    closed: set[int]

    @command
    def open(self) -> int:
        lot = len(self.bids) + 1
        self.bids[lot] = {}
        self.best[lot] = []
        return lot

    @command
    def bid(self, lot: int, bidder: str, amount: int) -> None:
        require(lot in self.bids and lot not in self.closed)
        require(amount > 0 and bidder not in self.bids[lot])
        self.bids[lot] = self.bids[lot] | {bidder: amount}
        self.best[lot] = self._kept(sorted([*self.best[lot], amount]))

    @command
    def retract(self, lot: int, bidder: str) -> None:
        require(bidder in self.bids.get(lot, ()) and lot not in self.closed)
        bids = {**self.bids[lot]}
        best = [*self.best[lot]]
        if (amount := bids.pop(bidder)) in best:
            best.remove(amount)
        self.bids[lot] = bids
        self.best[lot] = best

    @command
    def close(self, lot: int) -> None:
        require(lot in self.bids)
        self.closed.add(lot)

    def _kept(self, amounts: list[int]) -> list[int]:
        return amounts

    def is_sound(self) -> bool:
        return all(self.best[lot][-1:] == sorted(of.values())[-1:] for lot, of in self.bids.items())


class KeepsTwoBids(Auctions):
    def _kept(self, amounts: list[int]) -> list[int]:
        return amounts[-2:]


class Warranties(Machine):
    ends: dict[date, date]

    @command
    def sell(self, day: date) -> None:
        self.ends[day] = self._a_year_after(day)

    def _a_year_after(self, day: date) -> date:
        return day + timedelta(days=365)

    def is_sound(self) -> bool:
        return all((end - day).days >= 365 for day, end in self.ends.items())


class CutsLongMonths(Warranties):
    def _a_year_after(self, day: date) -> date:
        return date(day.year + 1, day.month, min(day.day, 28))
