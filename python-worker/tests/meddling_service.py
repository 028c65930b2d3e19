"""A service that changes its processes as scripts and libraries do. A request names a function to call."""

import io
import json
import logging
import logging.config
import os
import signal
import socket
import sys
import time
import warnings

from mosec import Server, Worker


class OnlyWrites:
    def write(self, text):
        return len(text)

    def flush(self): ...


def give_up(*_):
    raise TimeoutError


sys.stderr = OnlyWrites()
sys.stdout = io.TextIOWrapper(sys.stdout.detach())
signal.signal(signal.SIGPIPE, signal.SIG_DFL)
signal.signal(signal.SIGALRM, give_up)
warnings.simplefilter("ignore")


def configure_logging():
    logging.config.dictConfig({"version": 1})


def silence_logging():
    logging.disable()
    logging.addLevelName(logging.ERROR, "red")
    sys.tracebacklimit = 0
    for name in list(logging.root.manager.loggerDict):
        logging.getLogger(name).setLevel(logging.CRITICAL)
    logging.shutdown()


def set_own_request_id():
    def create(*fields):
        record = logging.LogRecord(*fields)
        record.request_id = "own"
        return record

    logging.setLogRecordFactory(create)


def break_records():
    logging.setLogRecordFactory(give_up)


def discard_stderr():
    sys.__stderr__.close()
    sys.stderr = None
    os.dup2(os.open(os.devnull, os.O_WRONLY), 2)


def forget_start():
    os.chdir("/")
    os.environ.clear()
    sys.argv.clear()
    warnings.simplefilter("error")


def fail():
    raise OSError("the cause")


def pid():
    print(f"printed by {os.getpid()}")
    return os.getpid()


def own_alarm():
    try:
        signal.raise_signal(signal.SIGALRM)
    except TimeoutError:
        return "handled"


def reset_alarm():
    signal.signal(signal.SIGALRM, signal.SIG_DFL)


def hang():
    time.sleep(600)


def write_to_closed_socket():
    own, other = socket.socketpair()
    other.close()
    with own:
        try:
            own.send(b"a")
        except BrokenPipeError:
            return "handled"


def fork(in_child=str):
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) if (child := os.fork()) else in_child()


def fork_and_fail():
    return fork(fail)


def fork_with_own_handler():
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    return fork(lambda: signal.raise_signal(signal.SIGINT))


class Batches(Worker):
    def forward(self, data):
        return globals()[data]()


class Tasks(Batches):
    async def forward(self, data):
        return super().forward(data)


class Parts(Batches):
    def __init__(self):
        sys.stdout = io.TextIOWrapper(sys.stdout.detach())

    def forward(self, data):
        yield json.dumps(super().forward(data))


if __name__ == "__main__":
    server = Server()
    server.append_worker(Batches, route="/batches")
    server.append_worker(Batches, route="/limited", timeout=1)
    server.append_worker(Tasks, route="/tasks", max_concurrency=2)
    server.append_worker(Parts, route="/parts")
    server.run()
