"""Builds a class as an author does who ports it and inherits from a protocol."""


def ported(cls, protocol, *missing, **added):
    """Return a class with the members of another that inherits the missing ones from a protocol."""
    kept = {name: one for name, one in vars(cls).items() if name not in (*missing, "__dict__")}
    return type("Port", (protocol,), {"__init__": cls.__init__, **kept, **added})
