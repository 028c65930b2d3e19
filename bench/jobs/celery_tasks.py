"""An empty task, with the settings that Celery's manual recommends for short tasks that must not be lost."""

import sys

from celery import Celery


def echo(number: int) -> int:
    return number


def create_app(redis: str) -> Celery:
    app = Celery(broker=redis, backend=redis)
    app.conf.update(task_acks_late=True, worker_prefetch_multiplier=128, worker_disable_rate_limits=True)
    app.task(name="echo")(echo)
    return app


if __name__ == "__main__":
    quiet = ["--without-gossip", "--without-mingle", "--without-heartbeat", "--loglevel=warning"]
    create_app(sys.argv[1]).worker_main(["worker", *quiet, *sys.argv[2:]])
