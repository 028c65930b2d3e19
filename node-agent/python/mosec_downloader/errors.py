"""Errors of the downloader."""


class DownloadError(Exception):
    """An error whose text is for users."""


class SelectionError(DownloadError):
    """A mistake in `include` or `exclude`, which fails on every node."""


class TemporaryError(DownloadError):
    """An error that another attempt may not have. `pause`: seconds that the hub has asked for."""

    def __init__(self, text: str, pause: float = 0) -> None:
        super().__init__(text)
        self.pause = pause
