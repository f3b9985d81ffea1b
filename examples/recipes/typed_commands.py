"""Typed commands for a custom state machine: each command is a model that knows its result's type.

This worker reserves the free seats of a stadium for one guest, in random order:

    python typed_commands.py data/ ada

Start a second worker with another guest, and no seat goes to both.
"""

import random
import sys
from abc import abstractmethod
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Generic, Literal, TypeVar, get_type_hints

from pydantic import BaseModel, Field, TypeAdapter, ValidationError
from pydantic_core import to_json

from dengine_sm import CustomConnection, Rejected, ResultLostError, SimpleStateMachine, connect

R = TypeVar("R")
Seats = dict[int, str]


class Command(BaseModel, Generic[R], extra="forbid"):
    """A command whose result has the type `R`."""

    @abstractmethod
    def run(self, seats: Seats) -> R:
        """Change the state deterministically, or raise `Rejected` before any change."""


class Reserve(Command[bool]):
    """Give a free seat to a guest."""

    kind: Literal["reserve"] = "reserve"
    seat: int = Field(ge=1, le=50_000)
    guest: str = Field(max_length=100)

    def run(self, seats: Seats) -> bool:
        """Tell whether the guest has the seat, so that a retry gets the same answer."""
        return seats.setdefault(self.seat, self.guest) == self.guest


class Release(Command[None]):
    """Give a seat back."""

    kind: Literal["release"] = "release"
    seat: int
    guest: str

    def run(self, seats: Seats) -> None:
        """Free the seat, unless it has gone to another guest since."""
        if seats.get(self.seat) == self.guest:
            del seats[self.seat]


AnyCommand = Annotated[Reserve | Release, Field(discriminator="kind")]
COMMANDS: TypeAdapter[AnyCommand] = TypeAdapter(AnyCommand)


class Stadium(SimpleStateMachine):
    """The guest of each reserved seat."""

    snapshot_format = "stadium/1"

    def __init__(self) -> None:
        self.seats: Seats = {}

    def apply(self, command: bytes) -> bytes:
        """Run a command. Only parsing is in the `try`, because a bug must not be a rejection."""
        try:
            parsed = COMMANDS.validate_json(command)
        except ValidationError as exc:
            raise Rejected("malformed command") from exc
        return to_json(parsed.run(self.seats))

    def query(self, query: bytes) -> bytes:
        """Return all reservations as JSON."""
        return to_json(self.seats)

    def save(self, path: Path) -> None:
        """Write the state."""
        path.write_bytes(to_json(self.seats))

    def load(self, path: Path) -> None:
        """Read the state. JSON has only text as keys, so the adapter converts them."""
        self.seats = TypeAdapter(Seats).validate_json(path.read_bytes())


def send(stadium: CustomConnection, command: Command[R]) -> R:
    """Commit a command, and return its result."""
    answer = stadium.execute(to_json(command))
    result: TypeAdapter[R] = TypeAdapter(get_type_hints(command.run)["return"])
    return result.validate_json(answer or b"")


def reserve(stadium: CustomConnection, seat: int, guest: str) -> bool:
    """Reserve a seat, also if a crash loses the result. Only an idempotent command allows this."""
    while True:
        with suppress(ResultLostError):
            return send(stadium, Reserve(seat=seat, guest=guest))


def main(location: str, guest: str) -> None:
    """Serve, and print each seat that the guest gets."""
    with connect(Stadium, location) as stadium, stadium.serve():
        for seat in random.sample(range(1, 50_001), 50_000):
            if reserve(stadium, seat, guest):
                print(seat, flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
