"""Runs a command with the URL of a new server in MOSEC_TEST_POSTGRES, for the tests of crates/jobs."""

import os
import subprocess
import sys

from kit.postgres import Postgres

if __name__ == "__main__":
    with Postgres("fsync=off") as postgres:
        sys.exit(subprocess.call(sys.argv[1:], env=os.environ | {"MOSEC_TEST_POSTGRES": postgres.url()}))
