"""The flags and the configuration of the state machine, for the command `peers salvage`."""

from dengine_sm.cli._target import PluginFlags, plugin_options
from dengine_sm.config import StateMachineSection, sections_to_toml, state_machine_in
from dengine_sm.plugins._locations.parsing import Kind, parse

__all__ = ["plugin_options", "sections_to_toml", "state_machine_section"]


def state_machine_section(
    location: str, machine: str | None, backend: str | None, options: tuple[str, ...]
) -> StateMachineSection:
    """Return `[state_machine]` for a URL or a `.toml` file, and the flags of `plugin_options`."""
    parsed = parse(location)
    configured = state_machine_in(parsed.path if parsed.kind is Kind.CONFIG else None)
    return PluginFlags(machine, backend, options).applied_to(configured)
