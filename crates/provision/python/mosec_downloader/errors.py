"""Errors of the downloader."""


class DownloadError(Exception):
    """An error whose text is for users."""


class SelectionError(DownloadError):
    """A mistake in `include` or `exclude`, which fails on every node."""


class MismatchError(DownloadError):
    """The content of a file differs from its entry in the list."""


class WrongHashError(MismatchError):
    """Several whole downloads have had a wrong hash, so another one would be wasted."""


class TemporaryError(DownloadError):
    """An error that another attempt may not have. `pause`: seconds that the server has asked for."""

    def __init__(self, text: str, pause: float = 0) -> None:
        super().__init__(text)
        self.pause = pause
