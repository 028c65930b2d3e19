"""Two stages. The second writes the id of each request to a file before it processes the request."""

import time

from mosec import Worker


class First(Worker):
    def forward(self, data):
        return data


class Second(Worker):
    def forward(self, data):
        with open(data["log"], "a", encoding="utf-8") as log:
            log.write(f"{data['id']}\n")
        time.sleep(data["sleep"])
        return data
