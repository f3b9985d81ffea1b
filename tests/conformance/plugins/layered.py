"""A log-structured engine with a cache, and variants whose mistakes need a past or two threads."""

from __future__ import annotations

import threading
from heapq import merge
from itertools import groupby

from dengine_sm import Survives
from dengine_sm.kv import Engine


class LayersView:
    def __init__(self, layers):
        self.layers = layers

    def get(self, key):
        return next((layer[key] for layer in self.layers if key in layer), None)

    def scan(self, start, stop):
        keys = (
            sorted(key for key in layer if start <= key and (stop is None or key < stop))
            for layer in self.layers
        )
        rows = ((key, self.get(key)) for key, _ in groupby(merge(*keys)))
        return (row for row in rows if row[1] is not None)

    def close(self):
        pass


def size(*layers):
    return sum(len(key) + len(value or b"") for layer in layers for key, value in layer.items())


class Layers(Engine):
    """Sound: it merges its newer layers, and includes the oldest once they outweigh it."""

    survives = Survives.NOTHING
    buffer_bytes = 256 << 10

    def open(self):
        self.layers, self.written = [{}], 0  # the newest first; None is a deletion
        self.cache, self.lock = {}, threading.Lock()

    def close(self):
        pass

    def view(self):
        return LayersView(self.layers)

    def get(self, key):
        with self.lock:
            if key not in self.cache:
                self.cache[key] = self.view().get(key)
            return self.cache[key]

    def write(self, rows):
        layers = [self.buffer_with(rows), *self.layers[1:]]
        self.written += size(rows)
        if self.written >= self.buffer_bytes:
            layers = self.sealed(layers)
        with self.lock:
            self.layers = layers
            self.forget(rows)

    def buffer_with(self, rows):
        return self.layers[0] | dict(rows)

    def forget(self, keys):
        for key in keys:
            self.cache.pop(key, None)

    def sealed(self, layers):
        *newer, oldest = layers
        if len(layers) > 4 and size(*newer) >= size(oldest):
            layers = [self.without_deletions(self.merged(layers))]
        elif len(layers) > 4:
            layers = [self.merged_above(newer), oldest]
        self.written = 0
        return [{}, *layers]

    def merged(self, layers):
        return {key: value for layer in reversed(layers) for key, value in layer.items()}

    def merged_above(self, layers):
        return self.merged(layers)

    def without_deletions(self, layer):
        return {key: value for key, value in layer.items() if value is not None}


class DropsDeletionsAboveOldRows(Layers):
    def merged_above(self, layers):
        return self.without_deletions(self.merged(layers))


class CancelsADeletionWithANewerRow(Layers):
    """An engine that drops a deletion together with the newer row that it deletes.

    The oldest layer may have that row as well, and the row then comes back.
    """

    def merged_above(self, layers):
        rows = self.merged(layers)
        stored = {key for layer in layers for key, value in layer.items() if value is not None}
        return {key: row for key, row in rows.items() if row is not None or key not in stored}


class DropsEmptyValuesAboveOldRows(Layers):
    def merged_above(self, layers):
        return {key: value for key, value in self.merged(layers).items() if value != b""}


class DropsDeletionsAfterFlushes(DropsDeletionsAboveOldRows):
    buffer_bytes = 64 << 20

    def flush(self):
        with self.lock:
            self.layers = self.sealed(self.layers)


class DeletesInTheSharedBuffer(Layers):
    """A write that only deletes rows of the buffer changes the buffer that views have too."""

    def buffer_with(self, rows):
        if all(value is None and self.layers[0].get(key) for key, value in rows.items()):
            self.layers[0].update(rows)
        return super().buffer_with(rows)


class CachesAnAbsentRowLate(Layers):
    def get(self, key):
        if key in self.cache or self.view().get(key) is not None:
            return super().get(key)
        self.cache[key] = None
        return None


class EmptiesItsBufferTooEarly(Layers):
    """For a moment, a full buffer is neither the buffer nor a layer."""

    def sealed(self, layers):
        self.layers = [{}, *layers[1:]]
        return super().sealed(layers)


class ClearsItsCacheBeforeTheWrite(Layers):
    def write(self, rows):
        with self.lock:
            super().forget(rows)
        super().write(rows)

    def forget(self, keys):
        pass
