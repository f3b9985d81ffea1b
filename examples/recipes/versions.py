"""Convert a field's values in the background, with a new version of a `Machine`.

    python versions.py

The new version is a subclass of the old class. It declares the field again, and adds a static
method `convert_<field>`, which gets each value of a container. It also overrides the commands that
would write the old type. They keep their names and arguments, and may add arguments with defaults.

- The values of a dict or table are converted in the background, and on each read until then. So a
  converter must depend only on its argument. If the records gain a field whose factory gives
  different values, the deploy converts them at once.
- A converter sees only its own field. If it removes a field of a record, an old worker gets an
  error for that record.
- Rename a field whose units change. With `Part`s, write a migration.
- A converter has to keep each secret marked. Drop or merge secrets in a version that changes
  nothing else.

In the status, `machine.oldest_needed` is the oldest version that stored values or timers need, or
that a client has used in the last hour. You may delete the classes before it. The remaining class
keeps its version and the first class's name:

    class NewPantry(Machine, version=2, data_name="Pantry"):
"""

from decimal import Decimal
from tempfile import TemporaryDirectory

from dengine_sm import Machine, command, connect, query


class Pantry(Machine):
    """The amount of each item, as text."""

    stock: dict[str, str]

    @command
    def put(self, item: str, amount: str) -> None:
        """Store an amount."""
        self.stock[item] = amount


class NewPantry(Pantry, version=2):
    """The amount of each item, as a number."""

    stock: dict[str, Decimal]  # type: ignore[assignment]  # the new version changes the type

    @staticmethod
    def convert_stock(amount: str) -> Decimal:
        """Convert one stored value."""
        return Decimal(amount)

    @command
    def put(self, item: str, amount: str) -> None:  # pyright: ignore[reportIncompatibleVariableOverride]
        """Store an amount, which old callers still send as text."""
        self.stock[item] = Decimal(amount)

    @query
    def total(self) -> Decimal:
        """Return the sum of all amounts."""
        return sum(self.stock.values(), Decimal(0))


def main() -> None:
    """Store an amount with each version, and print their sum."""
    with TemporaryDirectory() as data:
        with connect(Pantry, data) as old, old.serve():
            old.execute(Pantry.put, "flour", "2")

        with connect(NewPantry, data) as new, new.serve():
            new.execute(NewPantry.put, "salt", "0.5")
            print(new.query(NewPantry.total))


if __name__ == "__main__":
    main()
