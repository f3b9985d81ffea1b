"""The machine of the stored histories, and a second version of it."""

from dengine_sm import Machine, command


class Shop(Machine):
    stock: dict[str, int]

    @command
    def add(self, item: str, quantity: int) -> int:
        self.stock[item] = self.stock.get(item, 0) + quantity
        return self.stock[item]

    @command
    def clear(self, item: str) -> None:
        self.stock.pop(item, None)


class NewShop(Shop, version=2):
    @command
    def clear(self, item: str) -> None:
        self.stock[item] = 0
