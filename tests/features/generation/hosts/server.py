"""A script whose engine has a host."""

import sys
from pathlib import Path

from mosec import Server

if __name__ == "__main__":
    server = Server(pipeline="script")
    app = Path(__file__).with_name("app.py")
    server.append_engine(f"{sys.executable} {app} {{port}}", route="/", host="Script.Test.", env={"APP": "script"})
    server.run()
