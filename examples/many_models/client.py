"""Lists the models with OpenAI's client, uses them in random order, and checks each response."""

import argparse
import random
import statistics
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from multiprocessing.pool import ThreadPool

from many_models.checks import CAPITALS, CHECKS, WrongResponse, expect
from openai import OpenAI, OpenAIError

# More requests than GPUs, so that models compete for them.
PARALLEL_REQUESTS = 3


@dataclass(frozen=True)
class Result:
    model: str
    seconds: float
    error: Exception | None


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--seconds", type=float, default=600, help="duration; each model is used at least once")
    parser.add_argument("--seed", type=int, default=1, help="selects the order of the requests")


def run(url: str, seconds: float, seed: int) -> bool:
    """Returns whether all responses were right."""
    # Retries would hide failures.
    client = OpenAI(base_url=f"{url}/v1", api_key="none", max_retries=0)
    models = sorted(model.id for model in client.models.list())
    print("models:", *models, flush=True)
    expect(models, sorted(CHECKS))
    requests = random_requests(models, seed)
    deadline = time.monotonic() + seconds
    results: list[Result] = []
    with ThreadPool(PARALLEL_REQUESTS) as pool:
        while time.monotonic() < deadline or len(results) < len(models):
            results += pool.starmap(send, [(client, *next(requests)) for _ in range(PARALLEL_REQUESTS)])
    print_summary(models, results)
    return all(result.error is None for result in results)


def random_requests(models: list[str], seed: int) -> Iterator[tuple[str, str]]:
    """Yields a model and a country. The first requests cover all models."""
    generator = random.Random(seed)
    unused = generator.sample(models, len(models))
    while True:
        yield unused.pop() if unused else generator.choice(models), generator.choice(list(CAPITALS))


def send(client: OpenAI, model: str, country: str) -> Result:
    start = time.monotonic()
    failure = None
    try:
        CHECKS[model](client, model, country)
    except (OpenAIError, WrongResponse) as error:
        failure = error
    result = Result(model, time.monotonic() - start, failure)
    print(f"{model:13} {country:8} {result.seconds:5.1f} s  {failure or 'right'}\n", end="", flush=True)
    return result


def print_summary(models: list[str], results: list[Result]) -> None:
    print("\nmodel         requests  failed  median s  maximum s")
    for model in models:
        times = [result.seconds for result in results if result.model == model]
        failed = sum(result.error is not None for result in results if result.model == model)
        print(f"{model:13} {len(times):8} {failed:7} {statistics.median(times):9.1f} {max(times):10.1f}")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--url", default="http://127.0.0.1:8000", help="URL of the gateway, without /v1")
    add_options(parser)
    options = parser.parse_args()
    return 0 if run(options.url, options.seconds, options.seed) else 1


if __name__ == "__main__":
    sys.exit(main())
