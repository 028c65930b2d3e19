"""Defines `Secret`, with which a script refers to a secret without knowing its value."""

import re
from dataclasses import KW_ONLY, dataclass

# Same as `check_name` in crates/types/src/id.rs.
_NAME = re.compile(r"[a-z0-9][a-z0-9_-]{0,62}")


@dataclass(frozen=True)
class Secret:
    """A value in `env` that stands for the secret `name`, as in `env={"HF_TOKEN": Secret("hf")}`.

    On a cluster, `mosectl secret set hf` sets it. `python server.py` reads `MOSEC_SECRET_HF`, or else `HF_TOKEN`. With
    `as_file`, the variable contains the path of a file with the value.
    """

    name: str
    _: KW_ONLY
    as_file: bool = False

    def __post_init__(self) -> None:
        if not isinstance(self.name, str) or not _NAME.fullmatch(self.name):
            # The message leaves out the argument, which may be the value by mistake.
            raise ValueError("expected the name of a secret, not its value: use 1 to 63 of a-z, 0-9, '-' and '_'")
        if not isinstance(self.as_file, bool):
            raise TypeError(f"expected True or False as `as_file`, found {self.as_file!r}")

    def __format__(self, specification: str) -> str:
        raise TypeError(f"{self!r} has no value in the script: pass it in `env`, and read `os.environ` in the worker")
