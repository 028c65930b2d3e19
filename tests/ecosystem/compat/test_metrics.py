"""Compares the metrics that dashboards depend on."""

from harness import Difference, Run, case
from harness.actions import actions, wait_for_workers
from harness.exposition import Families, has_additional_metrics, mosec_lines, parse_families
from harness.service import Service


def fetch_metrics(service: Service) -> Families:
    return parse_families(service.get("/metrics").body.decode())


ADDITIONAL_METRICS = Difference(
    "has additional metrics", False, True, "announced: additional metrics for gateway, dispatch and agents"
)


@case(differs=[ADDITIONAL_METRICS])
def test_metrics_exist_before_the_first_request(run: Run) -> None:
    with run.serve("actor.py") as service:
        page = service.get("/metrics")
        text = page.body.decode()
        page.body = b""
        page.headers = [(name, "<length>" if name == "content-length" else value) for name, value in page.headers]
        run.record("page", page, spec={"header content-type": "text/plain; version=0.0.4; charset=utf-8"})
        run.record("has additional metrics", has_additional_metrics(text))
        run.record("text", mosec_lines(text))
        run.record("last line", text.splitlines()[-1], spec="# EOF")
        spec = {"mosec_service_remaining_task": {"TYPE": "gauge", "value {}": 0.0}}
        run.record("metrics", fetch_metrics(service), spec=spec)


@case()
def test_successful_and_failed_requests_are_counted(run: Run) -> None:
    with run.serve("staged.py") as service:
        for path in ("/inference", "/first", "/batch"):
            run.record(path, service.post(b"1", path).summary(), spec="200 1")
        for kind, status in {"ClientError": 400, "ValidationError": 422, "ServerError": 500}.items():
            body = b'{"forward": ["%s", "x"]}' % kind.encode()
            run.record(kind, service.post(body).status, spec=status)
        run.record("unknown path", service.post(b"1", "/other").status, spec=404)
        service.wait_for_in_progress(0)
        bounds = [*(str(0.001 * 2**n) for n in range(15)), "+Inf"]
        total = "{connection=total,stage=total}"
        spec = {"mosec_service_process_duration_second": {f"bounds {total}": bounds, f"count {total}": 3.0}}
        run.record("metrics", fetch_metrics(service), spec=spec)


@case()
def test_streams_count_as_status_200(run: Run) -> None:
    with run.serve("sse.py") as service:
        for body in (b'[{"send": "1"}]', b'[{"raise": ["ClientError", "x"]}]', b"{"):
            run.record(body.decode(), service.post(body).status, spec=200)
        service.wait_for_in_progress(0)
        counted = {"mosec_service_throughput": {"total {code=200,endpoint=/inference}": 3.0}}
        run.record("metrics", fetch_metrics(service), spec=counted)


@case()
def test_namespace_and_timeout_determine_names_and_buckets(run: Run) -> None:
    """The buckets depend on `--timeout`."""
    for timeout in ("1000", "3000", "60000", "100"):
        with run.serve("actor.py", "--namespace", "own", "--timeout", timeout, "--worker-timeout", "2") as service:
            service.wait_until(lambda service=service: service.post(b"1").status == 200)
            values = fetch_metrics(service)
            run.record(f"{timeout} / names", sorted(values))
            # The numbers of requests vary, because requests are repeated until one succeeds.
            durations = values.get("own_process_duration_second", {})
            durations = {key: value for key, value in durations.items() if not key.startswith("count")}
            run.record(f"{timeout} / durations", durations)


@case(
    differs=[
        Difference(
            "counted",
            ["total {code=408,endpoint=/inference}", "total {code=429,endpoint=/inference}"],
            [f"total {{code={code},endpoint=/inference}}" for code in (200, 408, 413, 429)],
            "D20: requests that never reach a worker are counted too",
        )
    ],
)
def test_requests_that_reach_no_worker_are_counted(run: Run) -> None:
    options = ("--capacity", "1", "--timeout", "2000", "--worker-timeout", "9", "--max-request-size", "100")
    with run.serve("actor.py", *options) as service:
        run.record("too large", service.post(b"1" * 101).status, spec=413)
        run.record("empty", service.post(b"").status, spec=200)
        calls = [service.in_background(service.post, b'{"wait for": "go", "note": "x"}')]
        service.wait_for_notes("started", 1)
        calls += [service.in_background(service.post, b"1") for _ in range(9)]
        run.record("statuses", sorted({call.result().status for call in calls}), spec=[408, 429])
        values = fetch_metrics(service).get("mosec_service_throughput", {})
        run.record("counted", sorted(key for key in values if key.startswith("total")))
        service.release("go")


@case()
def test_requests_in_progress_are_counted(run: Run) -> None:
    with run.serve("actor.py", "--timeout", "9000") as service:
        calls = []
        for count in (1, 2, 3):
            calls.append(service.in_background(service.post, b'{"wait for": "go"}'))
            run.record(str(count), service.wait_for_in_progress(count), spec=True)
        service.release("go")
        run.record("responses", [call.result().status for call in calls], spec=[200] * 3)
        run.record("0", service.wait_for_in_progress(0), spec=True)


THREE_WORKERS = [f"count {{connection={number},stage=Actor_1}}" for number in (1, 2, 3)]


@case(differs=[Difference("series", THREE_WORKERS, THREE_WORKERS[:2], "D19: a replaced worker keeps its number")])
def test_replaced_worker_keeps_its_number(run: Run) -> None:
    with run.serve("actor.py", "--workers", "2", "--timeout", "3000") as service:
        wait_for_workers(service)
        service.post(actions(exit=3))
        wait_for_workers(service)
        values = fetch_metrics(service)["mosec_service_process_duration_second"]
        series = sorted(key for key in values if "stage=Actor_1" in key and key.startswith("count"))
        run.record("series", series, spec=THREE_WORKERS)
