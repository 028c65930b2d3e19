"""Serves a GGUF file with the HTTP server of llama.cpp: `llama.py MODEL SOCKET`, or with `HOST:PORT`.

The field `model` of a response is `REVISION/PID`, so that a client can tell which process has responded.
"""

import os
import signal
import sys

import xllamacpp

SLOTS = 16
TOKENS_PER_SLOT = 256

if __name__ == "__main__":
    parameters = xllamacpp.CommonParams()
    parameters.model.path = sys.argv[1]
    host, _, port = sys.argv[2].partition(":")
    parameters.hostnames = [host]
    if port:
        parameters.port = int(port)
    parameters.model_alias = {f"{os.environ.get('REVISION', '')}/{os.getpid()}"}
    parameters.n_parallel = SLOTS
    parameters.n_ctx = SLOTS * TOKENS_PER_SLOT
    parameters.cache_ram_mib = 0  # otherwise, requests become slower as the cache of prompts grows
    parameters.verbosity = 1  # only errors
    # Threads wait for each other in loops, so more than one is slow on a busy machine.
    parameters.cpuparams.n_threads = parameters.cpuparams_batch.n_threads = 1
    server = xllamacpp.Server(parameters)
    signal.pause()
