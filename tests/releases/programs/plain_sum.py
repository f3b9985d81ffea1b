"""The machines of the programs since 0.8.0."""

from dengine_sm import Rejected


class Sum:
    """A plain class."""

    snapshot_format = "sum/1"
    needs_serve = True
    has_reproducible_snapshots = True

    def __init__(self, most=999):
        self.total, self._most = 0, most

    def apply(self, command):
        if not (command.isdigit() and len(command) < 9 and int(command) <= self._most):
            raise Rejected("expected a small number")
        self.total += int(command)
        return b"%d" % self.total

    def query(self, query):
        return b"%d" % self.total

    def save(self, path):
        path.write_text(str(self.total))

    def load(self, path):
        self.total = int(path.read_text())


class Forgetful(Sum):
    def load(self, path):
        pass
