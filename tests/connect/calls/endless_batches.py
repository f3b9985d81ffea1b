"""The sources of programs that send an endless `execute_many`, and check its answers."""

MACHINE = """
from dengine_sm import Machine, command, query

class App(Machine):
    count: int = 0

    @command
    def note(self, number: int) -> tuple[int, int]:
        self.count += 1
        return number, self.count - 1

    @query
    def read(self) -> int:
        return self.count

def send(db, numbers):
    return db.execute_many(App.note, zip(numbers))

def count(db):
    return db.query(App.read)
"""
CUSTOM = """
from dengine_sm import SimpleStateMachine

class App(SimpleStateMachine):
    count = 0

    def apply(self, command):
        self.count += 1
        return b"%b %d" % (command, self.count - 1)

    def query(self, query):
        return b"%d" % self.count

    def save(self, path):
        path.write_text(str(self.count))

    def load(self, path):
        self.count = int(path.read_text())

def send(db, numbers):
    answers = db.execute_many(b"%d" % number for number in numbers)
    return [tuple(map(int, one.split())) for one in answers]

def count(db):
    return int(db.query(b""))
"""
SOURCES = {"Machine": MACHINE, "custom": CUSTOM}
BATCH = """
import itertools, threading
from concurrent.futures import ThreadPoolExecutor

is_over, batches = threading.Event(), []

def begin(db):
    numbers = itertools.takewhile(lambda _: not is_over.is_set(), itertools.count())
    batches.append(ThreadPoolExecutor().submit(send, db, numbers))

def end():
    is_over.set()
    pairs = batches[0].result()
    return [len(pairs), [one for at, one in enumerate(pairs) if one != (at, at)][:5]]

def is_primary(db):
    return db._opener.dispatcher().worker.node is not None
"""
