"""A list of numbers as both kinds of machine, whose commands are slow."""

import json
import time

from dengine_sm import Machine, SimpleStateMachine, command, query

COST_S = 0.02


class Typed(Machine):
    numbers: list[int]

    @command
    def note(self, number: int) -> None:
        time.sleep(COST_S)
        self.numbers.append(number)

    @query
    def read(self) -> list[int]:
        return list(self.numbers)


class Custom(SimpleStateMachine):
    def __init__(self):
        self.numbers = []

    def apply(self, command):
        time.sleep(COST_S)
        self.numbers.append(int(command))

    def query(self, query):
        return json.dumps(self.numbers).encode()

    def save(self, path):
        path.write_bytes(self.query(b""))

    def load(self, path):
        self.numbers = json.loads(path.read_bytes())
