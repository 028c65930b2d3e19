"""Simulates the best possible reaction to losses in the shape `engine-unlimited`, with the arrivals of shapes.py.

When the first client leaves, the limits of all engines fall to twice their slots at once. Requests that are already in
the queue of an engine stay there, because a server cannot tell them from those that are running.
"""

import argparse
import math
from collections import deque
from dataclasses import dataclass, field

from arrivals import numbered_requests, poisson
from figures import spread, table

# As in service/server.py and shapes.py.
REPLICAS, SLOTS, SECONDS, PATIENCE = 4, 2, 0.4, 3.0
CAPACITY = REPLICAS * SLOTS / SECONDS
STEP = 0.002


@dataclass
class Engine:
    #: The arrival of each waiting request.
    queue: deque[float] = field(default_factory=deque)
    #: The end and the arrival of each running one. It also finishes those whose clients have left.
    running: list[tuple[float, float]] = field(default_factory=list)

    def load(self) -> int:
        return len(self.queue) + len(self.running)

    def advance(self, now: float) -> list[bool]:
        """Returns for each request that has ended whether its client got the answer."""
        outcomes = [end <= arrival + PATIENCE for end, arrival in self.running if end <= now]
        self.running = [each for each in self.running if each[0] > now]
        while self.queue and len(self.running) < SLOTS:
            if (arrival := self.queue.popleft()) + PATIENCE > now:
                self.running.append((now + SECONDS, arrival))
        return outcomes

    def has_loss(self, now: float) -> bool:
        return any(arrival + PATIENCE <= now for _, arrival in self.running)


def steady_share(load: float, seconds: float, seed: int) -> float:
    settled = PATIENCE + PATIENCE / (load - 1)
    schedule = poisson(numbered_requests(), load * CAPACITY, 0, settled, seed)
    schedule += poisson(numbered_requests(), load * CAPACITY, settled, settled + seconds, seed)
    arrivals = deque(due for due, _ in schedule)
    engines = [Engine() for _ in range(REPLICAS)]
    waiting: list[float] = []
    limit, answers = math.inf, 0
    for step in range(round((settled + seconds) / STEP)):
        now = step * STEP
        while arrivals and arrivals[0] <= now:
            waiting.append(arrivals.popleft())
        if any(engine.has_loss(now) for engine in engines):
            limit = 2 * SLOTS
        while waiting and (emptiest := min(engines, key=Engine.load)).load() < limit:
            emptiest.queue.append(waiting.pop())  # the newest has the most time
        in_time = sum(sum(engine.advance(now)) for engine in engines)
        answers += in_time if now >= settled else 0
    return answers / seconds / CAPACITY


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--loads", nargs="+", type=float, default=[1.25], help="multiples of the capacity, above 1")
    parser.add_argument("--seconds", type=float, default=10, help="length of the steady period (%(default)s)")
    parser.add_argument("--rounds", type=int, default=3, help="each has its own seed")
    options = parser.parse_args()
    seeds = range(options.rounds)
    cells = (
        spread((100 * steady_share(load, options.seconds, seed) for seed in seeds), ".1f") for load in options.loads
    )
    print(
        table(
            ["Simulation", *(f"Load {load:g}" for load in options.loads)], [["ideal limit at the first loss", *cells]]
        )
    )


if __name__ == "__main__":
    main()
