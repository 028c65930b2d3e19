"""Writes the reports about a failed engine that the node agent interprets.

Agents of all releases read these sentences (node-agent/src/supervisor/engine_report.rs), so they must not change.
"""

from mosec import _native


def cannot_start(program: str, error: OSError) -> str:
    hint = ""
    if advice := _native.conda_hint(str(error)):
        hint = f"; help: {advice}"
    elif "=" in program:
        hint = ": the command runs without a shell, so pass variables in `env`"
    return f"cannot start {program!r}: {error.strerror or error}{hint}"


def has_ended(return_code: int, was_ready: bool) -> str:
    """`return_code`: as in `subprocess`, so it is negative after a signal."""
    report = f"the engine exited with code {return_code}"
    if return_code < 0:
        report = f"the engine was killed by signal {-return_code}"
    if was_ready:
        return report
    report += " before it was ready: read its output in the log (`mosectl logs` on a cluster)"
    if return_code == 0:
        report += "; the server must stay in the foreground, without `&` or an option such as --daemon"
    return report
