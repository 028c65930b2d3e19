"""Compares command-line options, environment variables and errors for invalid arguments."""

import gzip
import json
import re
import socket
from typing import Any

from harness import ABSENT, ANY, Difference, Run, case
from harness.service import START_TIMEOUT

NOT_A_WORKER = "AssertionError: worker must be inherited from mosec.Worker"
ADDITIONAL = "announced: additional names after those of MOSEC"
REASON = "announced: the error contains the reason"
ADDITIONAL_PARAMETERS = ["batching='window'", "max_requests=0", "max_memory=0", "max_concurrency=1"]
KEYWORD_PARAMETERS = ["name=None", "args=None", "calls=None", "gpus=0", "gpu_memory=0", "cpus=0", "memory=0"]
KEYWORD_PARAMETERS += ["start_timeout=None", "model_files=None", "replicas=None", "max_replicas=None"]
KEYWORD_PARAMETERS += ["target_load=None", "node_selector=None", "spread=None", "anti_affinity=None", "attempts=None"]
KEYWORD_PARAMETERS += ["delivery=None", "max_wait=None", "preload=None", "affinity=None"]


@case(
    differs=[
        Difference("api / append / num *", re.compile("TypeError: .*"), re.compile("AssertionError: .*"), REASON),
        Difference("api / runtime / num *", re.compile("TypeError: .*"), re.compile("AssertionError: .*"), REASON),
        Difference("api / append / an instance", re.compile("AttributeError: .*"), NOT_A_WORKER, REASON),
        Difference("api / append / a name", re.compile("AttributeError: .*"), NOT_A_WORKER, REASON),
        Difference("api / runtime / an instance", re.compile("AttributeError: .*"), NOT_A_WORKER, REASON),
        Difference("api / runtime / a name", re.compile("AttributeError: .*"), NOT_A_WORKER, REASON),
        Difference("api / append / timeout text", ANY, re.compile("AssertionError: .* must be a number .*"), REASON),
        Difference("api / runtime / timeout text", ANY, re.compile("AssertionError: .* must be a number .*"), REASON),
        Difference(
            "api / register / one runtime twice",
            None,
            re.compile("ValueError: .*"),
            "announced: a route uses each stage only once",
        ),
        *(
            Difference(f"api / run / {name}", re.compile("ValueError: .*"), re.compile("ValueError: .*"), REASON)
            for name in ("template", "no slash")
        ),
        Difference("log", "", re.compile(r".*a result has Infinity at .*\n"), "announced: invalid JSON is logged once"),
        Difference("api / all", ANY, lambda names: "Context" in names, ADDITIONAL),
        *(
            Difference(f"api / bases / {name}", ABSENT, ANY, ADDITIONAL)
            for name in (
                "CallError",
                "Context",
                "Done",
                "FileResponse",
                "HTTPError",
                "Handle",
                "Response",
                "Secret",
                "StepWorker",
                "Upload",
                "WebSocketWorker",
                "batch_key",
                "keep_task",
            )
        ),
        *(
            Difference(f"api / parameters / {name}", ANY, lambda names, new=new: names[-len(new) :] == new, ADDITIONAL)
            for name, new in {
                "Runtime.__init__": [
                    *ADDITIONAL_PARAMETERS,
                    *KEYWORD_PARAMETERS,
                    "private_directory=None",
                    "fair_keys=None",
                    "queue_timeout=None",
                ],
                "Server.append_worker": [
                    *ADDITIONAL_PARAMETERS,
                    "methods=None",
                    "public=False",
                    "models=()",
                    *KEYWORD_PARAMETERS,
                    "jobs=False",
                    "protocol=None",
                    "private_directory=None",
                    "fair_keys=None",
                    "queue_timeout=None",
                ],
                "Server.register_runtime": ["methods=None", "public=()", "jobs=()"],
            }.items()
        ),
        Difference("api / codecs / bad", "DecodingError: ", re.compile("DecodingError: Expecting .*"), REASON),
        Difference("api / codecs / bad text", "DecodingError: ", re.compile("DecodingError: 'utf-8' .*"), REASON),
    ]
)
def test_python_api_matches_mosec(run: Run) -> None:
    """Names, signatures, defaults, and errors for invalid arguments."""
    # In MOSEC, `Server()` fails if its port is in use.
    result = run.python("api.py", "--port", "0")
    assert result.returncode == 0, result.stderr
    run.record("log", result.stderr[-1500:])
    run.record("api", json.loads(result.stdout))


def effective_options(run: Run, *options: str, env: dict[str, str] | None = None) -> Any:
    """Returns the log level and the warnings of a service, or its exit code if it did not start."""
    result = run.python("options.py", "--port", "0", *options, env=env)
    return json.loads(result.stdout) if result.stdout.startswith("{") else {"exit code": result.returncode}


@case(
    differs=[
        Difference("no debug by environment / level", 10, 20, "D14: false means false"),
        Difference("no debug by environment / warnings", ["DeprecationWarning"], [], "D14: false means false"),
        Difference(
            "bad level in the environment / exit code", 1, ABSENT, "D17: an invalid variable only causes a warning"
        ),
        Difference("bad level in the environment / warnings", ABSENT, ["RuntimeWarning"], "D17"),
        Difference("bad level in the environment / level", ABSENT, 20, "D17"),
        Difference("zero timeout / exit code", ABSENT, 2, REASON),
        Difference("zero timeout / level", 20, ABSENT, REASON),
        Difference("zero timeout / warnings", [], ABSENT, REASON),
        Difference("port above 65535 / exit code", 1, 2, REASON),
    ],
)
def test_options_and_variables_have_the_same_effects(run: Run) -> None:
    """Valid, invalid and deprecated options, and their effects on the log level."""
    cases: dict[str, tuple[tuple[str, ...], dict[str, str]]] = {
        "default": ((), {}),
        "option": (("--log-level", "error"), {}),
        "environment": ((), {"MOSEC_LOG_LEVEL": "warning"}),
        "option over environment": (("--log-level", "error"), {"MOSEC_LOG_LEVEL": "debug"}),
        "debug": (("--debug",), {}),
        "debug over level": (("--debug", "--log-level", "error"), {}),
        "debug by environment": ((), {"MOSEC_DEBUG": "1"}),
        "no debug by environment": ((), {"MOSEC_DEBUG": "false"}),
        "empty environment": ((), {"MOSEC_LOG_LEVEL": "", "MOSEC_DEBUG": "", "MOSEC_TIMEOUT": ""}),
        "wait": (("--wait", "20"), {}),
        "no wait": (("--wait", "0"), {}),
        "zero timeout": (("--timeout", "0"), {}),
        "port above 65535": (("--port", "70000"), {}),
        "bad number in the environment": ((), {"MOSEC_TIMEOUT": "soon"}),
        "unknown options": (("--unknown", "x", "rest"), {}),
        "abbreviation": (("--log", "error"), {}),
        "bad number": (("--timeout", "soon"), {}),
        "bad port": (("--port", "x"), {}),
        "bad level": (("--log-level", "loud"), {}),
        "bad level in the environment": ((), {"MOSEC_LOG_LEVEL": "loud"}),
        "ambiguous": (("--p", "1"), {}),
    }
    for key, (options, env) in cases.items():
        run.record(key, effective_options(run, *options, env=env))


@case()
def test_command_line_overrides_environment(run: Run) -> None:
    env = {
        "MOSEC_NAMESPACE": "by_environment",
        "MOSEC_CAPACITY": "1",
        "MOSEC_TIMEOUT": "2000",
        "MOSEC_MAX_REQUEST_SIZE": "50",
        "MOSEC_ADDRESS": "127.0.0.1",
        "MOSEC_PORT": "1",
    }
    with run.serve("actor.py", "--worker-timeout", "9", env=env) as service:
        run.record("namespace", "by_environment_remaining_task" in service.get("/metrics").body.decode(), spec=True)
        run.record("size", service.post(b"1" * 51).status, spec=413)
        calls = [service.in_background(service.post, b'{"wait for": "go", "note": "x"}')]
        service.wait_for_notes("started", 1)
        calls += [service.in_background(service.post, b"1") for _ in range(6)]
        run.record("timeout and capacity", sorted({call.result().status for call in calls}), spec=[408, 429])
        service.release("go")
    options = ("--namespace", "by_option", "--max-request-size", "60", "--addr", "0.0.0.0")
    with run.serve("actor.py", *options, env=env) as service:
        run.record(
            "namespace by option", "by_option_remaining_task" in service.get("/metrics").body.decode(), spec=True
        )
        run.record("size by option", service.post(b" " * 54 + b"1").summary(), spec="200 1")


@case()
def test_port_in_use_is_reported(run: Run) -> None:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        port = listener.getsockname()[1]
        result = run.python("options.py", "--address", "127.0.0.1", "--port", str(port))
        last_line = result.stderr.strip().splitlines()[-1].replace(str(port), "<port>")
        expected = "RuntimeError: 127.0.0.1:<port> is in use. Please change to a free one (use `--port`)."
        run.record("error", [result.returncode, last_line], spec=[1, expected])
        env = {"MOSEC_ADDRESS": "127.0.0.1", "MOSEC_PORT": str(port)}
        result = run.python("options.py", env=env)
        last_line = result.stderr.strip().splitlines()[-1].replace(str(port), "<port>")
        run.record("by the environment", [result.returncode, last_line], spec=[1, expected])


@case(
    differs=[
        Difference("help of a program that imports mosec", [0, False], [0, True], "D17: importing parses no options"),
        Difference("bad option of a program that imports mosec", [2, False], [0, True], "D17"),
        Difference("bad level of the environment", [1, False], [0, True], "D17"),
    ]
)
def test_import_does_not_parse_the_options_of_the_program(run: Run) -> None:
    source = "import mosec, sys; print('own', sys.argv[1:])"
    for key, options, env in (
        ("import", (), {}),
        ("help of a program that imports mosec", ("--help",), {}),
        ("bad option of a program that imports mosec", ("--port", "x"), {}),
        ("bad level of the environment", (), {"MOSEC_LOG_LEVEL": "loud"}),
    ):
        result = run.python("-c", source, *options, env=env)
        run.record(key, [result.returncode, "own" in result.stdout])


def accepts_ipv6(port: int) -> bool:
    with socket.socket(socket.AF_INET6) as client:
        return client.connect_ex(("::1", port)) == 0


@case(
    differs=[
        Difference("host name", "refused ", "200 1", "D16: host names are resolved"),
        Difference("IPv6", False, True, "D16: IPv6 addresses are supported"),
    ]
)
def test_host_names_and_ipv6_addresses_are_supported(run: Run) -> None:
    with run.serve("options.py", "--address", "127.0.0.1", env={"COMPAT_RUN": "1"}) as service:
        run.record("loopback", service.post(b"1").summary(), spec="200 1")
    with run.serve("options.py", "--address", "localhost", env={"COMPAT_RUN": "1"}, wait=False) as service:
        service.wait_for_start_or_exit()
        run.record("host name", service.post(b"1").summary(), spec="refused ")
    with run.serve("options.py", "--address", "::1", env={"COMPAT_RUN": "1"}, wait=False) as service:
        service.wait_until(lambda: service.process.poll() is not None or accepts_ipv6(service.port), START_TIMEOUT)
        run.record("IPv6", accepts_ipv6(service.port), spec=False)


HTTP_FLAGS = (
    "--access-log",
    "--admin",
    "--cors-origins",
    "--health-paths",
    "--job-drain",
    "--job-store",
    "--job-store-mib",
    "--keys-file",
    "--max-client-connections",
    "--max-client-uploads",
    "--tls-cert",
    "--tls-key",
    "--trusted-proxies",
    "--webhooks",
)


@case(differs=[Difference(option, ABSENT, True, ADDITIONAL) for option in ("--forward-grace", "--reload", *HTTP_FLAGS)])
def test_help_lists_the_options(run: Run) -> None:
    """`--help` lists the options and exits with 0."""
    result = run.python("options.py", "--help")
    run.record("exit code", result.returncode, spec=0)
    for option in sorted(set(re.findall(r"--[a-z][a-z-]*", result.stdout))):
        run.record(option, True)


@case(
    differs=[
        Difference("compression", "400 decoding error: decoding error", "200 1", "D14: every switch has a variable"),
        Difference("no dry run", "refused", 200, "D14: false means false"),
    ]
)
def test_each_switch_has_an_environment_variable(run: Run) -> None:
    with run.serve("actor.py", env={"MOSEC_COMPRESSION": "true"}) as service:
        compressed = service.post(gzip.compress(b"1"), headers={"content-encoding": "gzip"})
        run.record("compression", compressed.summary())
    with run.serve("dry.py", env={"MOSEC_DRY_RUN": "false"}, wait=False) as service:
        service.wait_for_start_or_exit()
        run.record("no dry run", service.get("/").status)
