"""A worker that evaluates the expressions of tests."""

import os
import subprocess
import sys
from importlib import import_module, metadata, util

import mosec


class Probe(mosec.Worker):
    def forward(self, expression):
        modules = {"os": os, "sys": sys, "metadata": metadata, "util": util}
        return eval(expression, modules | {"load": import_module, "run": subprocess.getoutput})
