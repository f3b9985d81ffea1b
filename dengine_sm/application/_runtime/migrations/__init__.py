"""Runs the `@migration` methods of a deploy, and checks them against their `fills`."""
