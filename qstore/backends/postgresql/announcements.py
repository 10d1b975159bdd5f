"""Tracks the notifications of one channel, and decides when the listener polls without a notification."""

import time

from qstore.backends.postgresql.notifier import CHECK_INTERVAL, NOTIFY_INTERVAL, Channel

FIRST_PAUSE = 0.15
"""Seconds from a notification to the next poll, which finds the writes that have skipped their notification."""

FIRST_PAUSE_IF_SKIPPED = 1.2 * NOTIFY_INTERVAL
"""Replaces `FIRST_PAUSE` after a write has come without a notification."""

SKIP_MEMORY = 5.0
"""Seconds for which the listener polls sooner, after a write has come without a notification."""

MAX_EMPTY_NOTIFICATIONS = 3
"""After so many notifications in vain, such as those of other queues, the listener backs off between polls."""


class Announcements:
    """The recent notifications and polls of one channel."""

    def __init__(self, channel: Channel) -> None:
        self.channel = channel
        self.is_listened_to = False
        self.has_news = False
        """Whether a poll is due at once. A notification can arrive together with the result of a statement."""
        self._was_notified = False
        """Whether a notification has come since the last poll that found nothing."""
        self._empty_notifications = 0
        self._is_announced = False
        """Whether a notification has come since the current poll began."""
        self._was_announced = False
        """Whether a notification had come before the current poll."""
        self._was_empty = False
        """Whether the last poll has found nothing."""
        self._notified_at = 0.0
        self._writers_know_at = 0.0
        self._expects_skips_until = 0.0

    def note_listening(self) -> None:
        """Writers notice within a second that this process listens. Until then, poll often."""
        self.is_listened_to = True
        self._writers_know_at = time.monotonic() + CHECK_INTERVAL
        self._notified_at = self._writers_know_at
        self._expects_skips_until = self._writers_know_at

    def note_notification(self) -> None:
        """Note a notification of the channel."""
        self._notified_at = max(self._notified_at, time.monotonic())
        self._was_notified = True
        self._is_announced = True
        self.has_news = True

    def begin_poll(self) -> bool:
        """Return whether a notification has come since the last poll began."""
        self._was_announced = self._is_announced
        self._is_announced = False
        return self._was_announced

    def note_success(self, *, was_due: bool = False) -> None:
        """Note that a poll has found something. `was_due`: a delay has ended, which no notification announces."""
        now = time.monotonic()
        was_expected = was_due or self._was_announced or self._is_announced
        if self._was_empty and not was_expected and now >= self._writers_know_at:
            self._expects_skips_until = now + SKIP_MEMORY
        self._notified_at = max(self._notified_at, now)  # more writes can follow without a notification
        self._empty_notifications = 0
        self._was_empty = False

    def note_empty_poll(self) -> bool:
        """Note that a poll has found nothing. Returns whether the listener should back off."""
        was_notified = self._was_notified
        self._was_notified = False
        self._empty_notifications += was_notified
        self._was_empty = True
        return was_notified and self._empty_notifications > MAX_EMPTY_NOTIFICATIONS

    def pause(self, at_most: float) -> float:
        """Return the seconds until the next poll: few after a notification, because not every write notifies."""
        now = time.monotonic()
        shortest = FIRST_PAUSE_IF_SKIPPED if now < self._expects_skips_until else FIRST_PAUSE
        return min(at_most, max((now - self._notified_at) / 2, shortest))
