"""The errors of requests that the log's version forbids; a client can import them by themselves."""

from dengine_sm.errors import ConfigError


class SwitchRefusedError(ConfigError):
    """The node does not switch the log to the requested version; nothing has changed."""

    is_lasting = True


class NotDeployedError(ConfigError):
    """A temporary node lacks the rules of the log's version, and has not appended the command."""

    is_lasting = True
