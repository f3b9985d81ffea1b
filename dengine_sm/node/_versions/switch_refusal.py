"""The errors of requests that the log's version forbids; a client can import them by themselves."""

from dengine_sm.errors import ConfigError


class SwitchRefusedError(ConfigError):
    """The node does not switch the log to the requested version; nothing has changed."""

    is_lasting = True


class NotDeployedError(ConfigError):
    """A temporary node lacks the rules of the log's version, and has not appended the command."""

    is_lasting = True


def no_switch(own: str, log_version: str) -> SwitchRefusedError:
    """Return the refusal of a switch to code that lacks the rules of the log's version."""
    return SwitchRefusedError(
        f"{own!r} does not list the log's version {log_version!r} in same_commands_as, so it has "
        "no switch. Nothing was changed. Stop all old hosts cleanly, and then start the new ones"
    )
