"""Times `make demo` and then `make test` in a new clone of each commit, and compares the commits with the first one.

Crates are downloaded before the clock starts. Python packages are downloaded in each run.
"""

import argparse
import pwd
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from clones import ROOT, create_clone, default_environment, resolve

LOGS = ROOT / "target/first-commands"
ANSWER = b"recognized text:"


def run(command: list[str], clone: Path, user: pwd.struct_passwd | None, log: Path) -> tuple[float | None, float]:
    """Returns the seconds until the command prints the demo's answer, and until it ends. Exits if it fails."""
    env = default_environment() | {"PIP_NO_CACHE_DIR": "1"}
    if user:
        env = {name: value for name, value in env.items() if not name.startswith(("XDG_", "CARGO_HOME"))}
        env |= {"HOME": user.pw_dir, "USER": user.pw_name, "LOGNAME": user.pw_name}
        command = ["setpriv", f"--reuid={user.pw_uid}", f"--regid={user.pw_gid}", "--init-groups", *command]
    start, answer = time.monotonic(), None
    process = subprocess.Popen(command, cwd=clone, env=env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    with process, log.open("ab", buffering=0) as output:
        for line in process.stdout or ():
            seconds = time.monotonic() - start
            output.write(b"%7.1f %s" % (seconds, line))
            if line.startswith(ANSWER):
                answer = seconds
    seconds = time.monotonic() - start
    if process.returncode:
        sys.exit(f"`{' '.join(command)}` failed after {seconds:.0f} s: see {log}")
    return answer, seconds


def measure(commit: str, user: pwd.struct_passwd | None) -> tuple[float, float]:
    """Returns the seconds until the first answer, and those of both commands."""
    log = LOGS / f"{commit}.log"
    log.write_bytes(b"")
    with tempfile.TemporaryDirectory(prefix="mosec-") as directory:
        clone = Path(directory)
        create_clone(commit, clone)
        if user:
            subprocess.run(["chown", "-R", f"{user.pw_uid}:{user.pw_gid}", clone], check=True)
        run(["cargo", "fetch", "--locked"], clone, user, log)
        answer, demo = run(["make", "demo", "DEMO_ARGS=--once --port 0"], clone, user, log)
        if answer is None:
            sys.exit(f"the demo printed no answer: see {log}")
        print(f"{commit}: `make demo` answered after {answer:.0f} s, and ended after {demo:.0f} s", flush=True)
        _, test = run(["make", "--keep-going", "test"], clone, user, log)
        print(f"{commit}: `make test` took {test:.0f} s", flush=True)
    return answer, demo + test


def find_user(name: str) -> pwd.struct_passwd:
    try:
        return pwd.getpwnam(name)
    except KeyError:
        raise argparse.ArgumentTypeError(f"there is no user {name!r}: create one with `useradd -m`") from None


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("commits", metavar="COMMIT", nargs="+", type=resolve)
    parser.add_argument("--rounds", type=int, choices=range(1, 10), default=1, help="runs of each commit, in turns")
    parser.add_argument("--user", type=find_user, help="run the commands as this user, with your PATH (needs root)")
    options = parser.parse_args()
    LOGS.mkdir(parents=True, exist_ok=True)
    rounds = [[measure(commit, options.user) for commit in options.commits] for _ in range(options.rounds)]
    print("\n| Commit | First answer | Both commands |\n|---|--:|--:|")
    for index, commit in enumerate(options.commits):
        cells = []
        for figure in (0, 1):
            seconds = statistics.median(runs[index][figure] for runs in rounds)
            ratio = statistics.median(runs[index][figure] / runs[0][figure] for runs in rounds)
            cells.append(f"{seconds:.0f} s ({ratio:.2f}x)")
        print(f"| `{commit}` | {' | '.join(cells)} |")


if __name__ == "__main__":
    main()
