"""Compares log lines, standard output and the result of `--dry-run`."""

import json
import re

from harness import ABSENT, ANY, Difference, Run, case, logs

# Messages that users search for.
KNOWN_MESSAGES = (
    "http service is running",
    "warmup successfully",
    "socket connected to",
    "mosec service halted normally [0]",
)
HAS_ID = "announced: lines that are logged during a request contain its id"


@case(
    differs=[
        Difference("* / time", "time ", "time", "announced: timestamps do not end with a space"),
        Difference("failed batch", "WARNING", "ERROR", "announced: server errors have the level error"),
        Difference("failed batch / logged twice", True, False, "announced: the worker's message contains all details"),
        Difference("user / * / fields", ["message"], ["message", "request_id"], HAS_ID),
        Difference("trace / fields", ["exc_info", "message"], ["exc_info", "message", "request_id"], HAS_ID),
        Difference("stack / fields", ["message", "stack_info"], ["message", "request_id", "stack_info"], HAS_ID),
    ],
)
def test_log_lines_are_json(run: Run) -> None:
    """Lines from the user's code and from the service itself."""
    with run.serve("staged.py") as service:
        for level in ("DEBUG", "INFO", "WARNING", "ERROR"):
            response = service.post(json.dumps({"log": level}).encode(), "/first")
            run.record(f"{level} / response", response.status, spec=200)
        service.post(b'{"trace": 1}', "/first")
        service.post(b'{"stack": 1}', "/first")
        service.post(b'{"print": "printed"}', "/first")
        service.wait_until(lambda: "printed" in service.stdout)
        service.post(b'{"forward": ["ValueError", "of a batch"]}', "/first")
        service.post(b'{"forward": ["ClientError", "of a client"]}', "/first")
        service.stop()
        log = service.stderr
        run.record("print", service.stdout.splitlines(), spec=["printed"])
        user_records = [record for record in logs.parse_records(log) if "by a user" in record["fields"]["message"]]
        for record in user_records:
            description = {**logs.describe_record(record), "message": record["fields"]["message"]}
            run.record(f"user / {record['level']}", description)
        run.record("levels", [record["level"] for record in user_records], spec=["INFO", "WARNING", "ERROR"])
        trace = logs.find_record(log, "with a") or {"fields": {}}
        run.record("trace", logs.describe_record(trace), spec={"target": "user::staged.py:forward"})
        run.record("trace / message", trace["fields"].get("message"))
        run.record("trace / text", "ValueError: of the user's own" in str(trace["fields"].get("exc_info")), spec=True)
        run.record("trace / one line", "\n" not in str(trace["fields"].get("exc_info")))
        stack = logs.find_record(log, "with a stack") or {"fields": {}}
        run.record("stack", logs.describe_record(stack), spec={"fields": ["message", "stack_info"]})
        failed = logs.find_record(log, "ValueError: of a batch")
        run.record("failed batch", failed is not None and failed["level"], spec="WARNING")
        run.record("failed batch / logged twice", "abnormal tasks" in log, spec=True)
        error = logs.find_record(log, "bad request: of a client")
        run.record("client error", error is not None and [error["level"], error["fields"]["message"]])
        for message in KNOWN_MESSAGES:
            record = logs.find_record(log, message)
            run.record(message, record is not None and record["level"], spec="INFO")
            run.record(f"{message} / shape", sorted(logs.describe_record(record or {})["keys"]))
        warm_up = logs.find_record(log, "warmup successfully") or {"fields": {"message": ""}}
        run.record("worker in the message", warm_up["fields"]["message"].partition(" ")[0], spec="<Last_3|1>")
        run.record("logged by the script", (logs.find_record(log, "starting") or {}).get("target"))
        plain = [line for line in log.splitlines() if line and not line.startswith("{")]
        run.record("lines that are not JSON", plain, spec=[])


@case()
def test_log_level_applies_to_the_users_logger(run: Run) -> None:
    for option, expected in {"warning": ["WARNING", "ERROR"], "error": ["ERROR"]}.items():
        with run.serve("staged.py", "--log-level", option) as service:
            for level in ("INFO", "WARNING", "ERROR"):
                service.post(json.dumps({"log": level}).encode(), "/first")
            service.stop()
            records = logs.parse_records(service.stderr)
            levels = [record["level"] for record in records if "by a user" in record["fields"]["message"]]
            run.record(option, levels, spec=expected)


@case(differs=[Difference("has an id", [False, False], [True, True], HAS_ID)])
def test_debug_option_logs_text_instead_of_json(run: Run) -> None:
    levels = ("DEBUG", "ERROR")
    with run.serve("staged.py", "--debug") as service:
        for level in levels:
            service.post(json.dumps({"log": level}).encode(), "/first")
        service.stop()
        lines = [line for line in logs.parse_debug_lines(service.stderr) if "by a user" in line[3]]
        without_ids = [(*line[:3], re.sub(" request_id=[0-9a-f]{16}$", "", line[3])) for line in lines]
        run.record("has an id", [line not in without_ids for line in lines])
        run.record("user", without_ids, spec=[(level, "user", "staged.py", "logged by a user") for level in levels])
        run.record("JSON records", logs.parse_records(service.stderr), spec=[])
        run.record("running", "http service is running" in service.stderr, spec=True)


SUCCEEDING = ("one", "two", "many", "none", "instance")
FAILING = ("fails", "second stage fails", "raises in init", "not JSON", "exits in init", "unpicklable example")
OWN_EXAMPLES = "D21: uses the worker's own example, and stages are connected as in a running service"


@case(
    differs=[
        Difference("instance / logged", False, "INFO", OWN_EXAMPLES),
        Difference("not JSON / logged", False, "INFO", OWN_EXAMPLES),
        Difference("not JSON / exit code", 1, 0, OWN_EXAMPLES),
        Difference("unpicklable example / logged", False, "INFO", OWN_EXAMPLES),
        Difference("unpicklable example / exit code", 1, 0, OWN_EXAMPLES),
        *(
            Difference(f"{pipeline} / {key}", ABSENT, ANY, OWN_EXAMPLES)
            for pipeline in ("instance", "not JSON", "unpicklable example")
            for key in ("keys", "request*", "size", "stages", "stage keys")
        ),
    ]
)
def test_dry_run_logs_the_result_of_a_request(run: Run) -> None:
    """`--dry-run` sends one request through the stages and logs the result."""
    for pipeline in (*SUCCEEDING, *FAILING):
        done = run.python("dry.py", "--dry-run", "--port", "0", "--pipeline", pipeline)
        run.record(f"{pipeline} / exit code", done.returncode, spec=int(pipeline in FAILING))
        line = logs.find_record(done.stderr, "dry run result")
        run.record(f"{pipeline} / logged", line is not None and line["level"])
        if line is not None:
            result = json.loads(line["fields"]["message"].partition("dry run result: ")[2])
            run.record(f"{pipeline} / keys", sorted(result))
            run.record(f"{pipeline} / request", result.get("request"))
            run.record(f"{pipeline} / size", result.get("result_size"))
            stages = result.get("stage_metrics", [])
            run.record(f"{pipeline} / stages", [stage.get("stage") for stage in stages])
            run.record(f"{pipeline} / stage keys", sorted({key for stage in stages for key in stage}))
    done = run.python("dry.py", "--dry-run", "--port", "0", "--pipeline", "routes")
    results = [line for line in done.stderr.splitlines() if "dry run result" in line]
    run.record("routes", [done.returncode, [re.findall(r"[A-Z]\w+_\d", line) for line in results]])
    done = run.python("dry.py", "--dry-run", "--port", "0", "--pipeline", "environment")
    line = logs.find_record(done.stderr, "dry run result") or {"fields": {"message": ""}}
    run.record("uses the environment of the first worker", '"result_size": 12' in line["fields"]["message"], spec=True)
    done = run.python("dry.py", "--port", "0", env={"MOSEC_DRY_RUN": "true"})
    run.record("by the environment", [done.returncode, "dry run result" in done.stderr], spec=[0, True])
