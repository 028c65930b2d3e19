"""Parses the parts of the command line that `mosec.args` does not share with MOSEC."""
