"""Compares routes that share stages, and the codecs that each stage uses."""

import json

from harness import Run, case


@case()
def test_codecs_depend_on_the_position_in_the_route(run: Run) -> None:
    """The same stage is first, last or in the middle of different routes."""
    with run.serve("pipeline.py") as service:
        for route in ("/all", "/shared", "/shared/first", "/shared/last", "/pickled"):
            run.record(route, service.post(b"1", route))
        expected = "Shared_3.out(Shared_3.forward(Shared_3.in(x)))"
        run.record("single stage", service.post(b"x", "/shared"), spec=f"200 {expected}")
        run.record("unknown path", service.post(b"1", "/inference"), spec="404 ")
        run.record("empty", service.post(b"", "/all"), spec="200 no data provided")
        run.record("unpicklable", service.post(b"1", "/unpicklable"))
        for kind in ("ClientError", "ValueError"):
            for stage in ("First_2", "Shared_3", "Last_4"):
                run.record(f"{kind} in {stage}", service.post(f"{kind} in {stage}".encode(), "/all"))
        routes = ("/all", "/shared", "/shared/first", "/shared/last")
        calls = [service.in_background(service.post, b"1", route) for route in routes]
        run.record("requests of different routes in one batch", [call.result().summary() for call in calls])


@case()
def test_stages_run_in_the_order_of_append_worker(run: Run) -> None:
    with run.serve("pipeline.py", "--appended") as service:
        for route in ("/a", "/b", "/c"):
            run.record(route, service.post(b"1", route))
        run.record("default route", service.post(b"1"), spec="404 ")


@case()
def test_large_results_reach_the_next_stage_unchanged(run: Run) -> None:
    names = ("array", "Fortran order", "not contiguous", "read-only", "same array twice", "shared memory", "buffers")
    with run.serve("results.py") as service:
        for route in ("/described", "/payload"):
            for name in (*names, "text", "small"):
                # A worker may treat large results differently after the first one.
                for attempt in (1, 2):
                    response = service.post(json.dumps(name).encode(), route)
                    run.record(f"{route}, {name}, {attempt}", response, spec={"status": 200})
