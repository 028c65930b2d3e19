"""Two stages. The second sends a stream of events, and writes the start and end of the stream to a file."""

import time

from mosec import Server, SSEWorker, Worker


class Prepare(Worker):
    def forward(self, data):
        return data


class Count(SSEWorker):
    def forward(self, data, ctx):
        with open(data["log"], "a", buffering=1) as log:
            log.write("started\n")
            for number in range(data["count"]):
                if ctx.cancelled():
                    log.write("cancelled\n")
                    return None
                self.send_stream_event(str(number))
                time.sleep(data["pause"])
            log.write("finished\n")
        return None


if __name__ == "__main__":
    server = Server()
    server.append_worker(Prepare)
    server.append_worker(Count, timeout=60)
    server.run()
