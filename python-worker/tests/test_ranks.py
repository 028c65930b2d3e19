"""Tests the placeholders in the commands of a replica on several nodes."""

import pytest

from mosec._engines.ranks import substitute


@pytest.mark.parametrize(
    ("leader", "argument", "expected"),
    [
        ("a.test", "{rank} {leader} {leader}:{leader_port}", "1 a.test a.test:21000"),
        ("fd00::1", "{leader} tcp://{leader}:{leader_port}", "fd00::1 tcp://[fd00::1]:21000"),
        ("a.test", '${rank} {"rank": {rank}} {other}', '${rank} {"rank": 1} {other}'),
    ],
)
def test_placeholders_are_replaced(leader: str, argument: str, expected: str) -> None:
    assert substitute(argument, {"number": 1, "leader": leader, "leader_port": 21000}) == expected
