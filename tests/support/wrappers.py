"""A machine with the whole contract, in which a test can replace single methods."""


class Wrapper:
    """Passes each call to the adapter of `wrapped`, a subclass of `SimpleStateMachine`."""

    wrapped = None

    def __init__(self, directory):
        self.inner = self.wrapped(directory)

    def __getattr__(self, name):
        return getattr(self.inner, name)
