"""Tells a rank of a replica on several nodes where to meet the others."""

import re

from mosec._spec import RankSpec

# After `$`, it is a variable of a shell.
_PLACEHOLDER = re.compile(r"(?<!\$)\{(rank|leader_port|leader)\}(?=(:?))")


def substitute(argument: str, rank: RankSpec) -> str:
    """Replaces `{rank}`, `{leader}` and `{leader_port}` in one argument of a command."""

    def value(match: re.Match[str]) -> str:
        name, colon = match.groups()
        if name != "leader":
            return str(rank["number"] if name == "rank" else rank["leader_port"])
        # An IPv6 address needs brackets only before a port.
        return f"[{rank['leader']}]" if colon and ":" in rank["leader"] else rank["leader"]

    return _PLACEHOLDER.sub(value, argument)
