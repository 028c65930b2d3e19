"""A service that returns the request headers that its worker gets."""

from mosec import Server, Worker


class Headers(Worker):
    request_headers = ("authorization", "host")

    def forward(self, data, ctx):
        return dict(ctx.headers)


if __name__ == "__main__":
    server = Server()
    server.append_worker(Headers)
    server.run()
