"""Serves the engines whose commands are in the variables `LLAMA` and `APP`."""

import os

from mosec import Server

if __name__ == "__main__":
    server = Server()
    server.append_engine(os.environ["LLAMA"], route="/llama", strip="/llama")
    server.append_engine(os.environ["APP"], route="/app", strip="/app")
    server.run()
