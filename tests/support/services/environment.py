"""A worker that returns its environment variables."""

import os

from mosec import Worker


class Environment(Worker):
    def forward(self, data):
        return dict(os.environ)
