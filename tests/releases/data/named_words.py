"""A word counter in two versions, under any name, also that of a built-in format.

The second version counts a word ten times, but only in its own entries, and saves another layout.
Both fail if they see the prefix under which such a name is stored.
"""

import json

from dengine_sm import Rejected, SimpleStateMachine

FORMATS = {
    "plain": ("words/1", "words/2"),
    "kv": ("kv/2", "kv/3"),
    "machine": ("machine Words/1", "machine Words/2"),
}


def words(name, version):
    first, second = FORMATS[name]

    class Words(SimpleStateMachine):
        snapshot_format = FORMATS[name][version - 1]
        readable_formats = FORMATS[name][: version - 1]

        def __init__(self):
            self.counts = {}

        def apply(self, command):
            word = command.decode()
            if word.startswith("!"):
                raise Rejected(word[1:])
            self.counts[word] = self.counts.get(word, 0) + {first: 1, second: 10}[self.entry.format]
            return None if word == "quiet" else b"%d" % self.counts[word]

        def query(self, query):
            return json.dumps(self.counts, sort_keys=True).encode()

        def save(self, path):
            path.write_text(json.dumps(self.counts if version == 1 else [*self.counts.items()]))

        def load(self, path):
            stored = json.loads(path.read_text())
            assert type(stored) is {first: dict, second: list}[self.loaded_format]
            self.counts = dict(stored)

    return Words
