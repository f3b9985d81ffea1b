"""The column `_mirror.warning`, with a line `TOPIC: TEXT` for each problem that needs the user."""

import logging
from enum import StrEnum

logger = logging.getLogger("dengine_sm.mirror")


class Topic(StrEnum):
    """What a line of the warning is about."""

    STOPPED = "stopped"
    EMPTIED = "emptied"
    WAITING = "waiting"
    WAL = "wal"
    SLOT = "slot"
    STATISTICS = "statistics"


class Warnings:
    """The lines of `_mirror.warning`. A stored line stays until its cause has been checked again.

    No line quotes a row's values, because a reader of `_mirror` may not be allowed to see them.
    """

    def __init__(self) -> None:
        self._texts: dict[str, str] = {}
        self._logged: dict[Topic, str] = {}

    def load(self, column: str | None) -> None:
        """Replace all lines with those in `column`, a stored value of `_mirror.warning`."""
        lines = (line.partition(": ") for line in (column or "").splitlines())
        self._texts = {topic: text for topic, _, text in lines}

    @property
    def column(self) -> str | None:
        """The value for `_mirror.warning`: all lines as one text, or None if there are none."""
        return (
            "\n".join(f"{topic}: {self.get(topic)}" for topic in Topic if self.get(topic)) or None
        )

    def get(self, topic: Topic) -> str:
        """Return the text of a line; empty if there is none."""
        return self._texts.get(topic, "")

    def set(self, topic: Topic, text: str) -> None:
        """Replace a topic's line; an empty text removes it.

        A change is logged, except for the topics `WAITING` and `STOPPED`.
        """
        text = " ".join(text.split())
        self._texts[topic] = text
        if topic in (Topic.WAITING, Topic.STOPPED):
            # `dengine-sm mirror` logs these itself, also while the destination is unreachable.
            return

        before = self._logged.get(topic, "")
        self._logged[topic] = text
        if text and text != before:
            logger.warning("%s", text)
        elif before and not text:
            logger.info("this no longer holds: %s", before)
