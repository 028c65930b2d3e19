"""Two stages that return the request with the process ids of their workers."""

import os
import time

from mosec import Server, ValidationError, Worker


class First(Worker):
    def forward(self, data):
        if not isinstance(data, dict) or "id" not in data:
            raise ValidationError("expected an object with the key 'id'")
        while os.path.exists(data.get("hold", "")):
            time.sleep(0.01)
        time.sleep(data.get("sleep", float(os.environ.get("SLEEP", "0"))))
        return {**data, "first": os.getpid()}


class Second(Worker):
    def forward(self, data):
        time.sleep(0.03)  # keeps a request of a paced load in flight
        return [{**item, "second": os.getpid()} for item in data]


if __name__ == "__main__":
    server = Server()
    server.append_worker(First, num=2)
    server.append_worker(Second, num=2, max_batch_size=8, max_wait_time=2)
    server.run()
