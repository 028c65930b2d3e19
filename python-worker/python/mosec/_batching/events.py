"""Hot path. Sends the events of an `SSEWorker`."""

from collections.abc import Sequence

from mosec._native import Channel


class EventSender:
    """Sends events for the running batch, from any thread."""

    def __init__(self, channel: Channel) -> None:
        self._send = channel.send_event
        #: Id of the running batch, and the positions in this batch of the items passed to `forward`. `None` if no batch
        #: is running.
        self.batch: tuple[int, Sequence[int]] | None = None

    def send(self, text: str, index: int) -> None:
        """Sends an event to the client. Does nothing if no batch is running."""
        if self.batch is None:
            return
        batch, positions = self.batch
        if not 0 <= index < len(positions):
            raise IndexError(f"there is no item {index} in a batch of {len(positions)}")
        self._send(batch, positions[index], text)
