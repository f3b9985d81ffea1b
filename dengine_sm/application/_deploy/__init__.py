"""Deploys schema changes: the dry run, the decision when a change takes effect, and `plan`.

While two releases of an application run, a call from one to the other follows these rules:

- If a result or a rejection has more or fewer fields, the caller ignores them or uses its defaults.
- A caller that does not have the class of a rejection gets the nearest base class.
- An argument that has gained defaults or a wider type still matches its idempotency key, unless the
  first call had a value for a dropped field.
- If `X` has become `Union[X, Y]`, an old argument or a stored result is read as an `X`, unless it
  could also be a `Y`.
"""
