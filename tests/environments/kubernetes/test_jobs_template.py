"""Only gateways get the job store, and pods stay for their jobs. Needs no cluster."""

from rendering import pods_of, render, template


def test_no_job_is_stored_on_the_disk_of_a_pod() -> None:
    gateway = pods_of(render())["gateway"]
    assert not [name for name in gateway.env if "JOB" in name]
    assert gateway.spec["terminationGracePeriodSeconds"] == 310


def test_only_gateways_get_the_url() -> None:
    jobs = {"storeSecret": "db", "storeSecretKey": "uri", "webhooks": ["https://a.example/x", "http://b.example"]}
    pods = pods_of(render(values={"jobs": jobs}))
    assert [name for name, pod in pods.items() if "MOSEC_JOB_STORE" in pod.env] == ["gateway"]
    assert pods["gateway"].env["MOSEC_JOB_STORE"] == {"secretKeyRef": {"name": "db", "key": "uri"}}
    assert pods["gateway"].env["MOSEC_WEBHOOKS"] == "https://a.example/x,http://b.example"


def test_only_gateways_get_the_secret_for_webhooks() -> None:
    pods = pods_of(render(values={"jobs": {"webhookSecret": "hooks"}}))
    assert [name for name, pod in pods.items() if "MOSEC_WEBHOOK_SECRET" in pod.env] == ["gateway"]
    assert pods["gateway"].env["MOSEC_WEBHOOK_SECRET"] == {"secretKeyRef": {"name": "hooks", "key": "secret"}}


def test_pods_stay_for_jobs_and_for_requests() -> None:
    for seconds, drain, expected in [(None, "3600s", [3620, 3920, 3920]), (0, "0s", [310, 610, 610])]:
        jobs = {"storeSecret": "db", "finishSeconds": seconds}
        pods = pods_of(render(values={"jobs": jobs, "pools": {"big": {"replicas": 1}}}))
        assert pods["gateway"].env["MOSEC_JOB_DRAIN"] == drain
        assert [
            pods[name].spec["terminationGracePeriodSeconds"] for name in ("gateway", "agent", "agent-big")
        ] == expected


def test_url_in_place_of_the_secret_is_rejected() -> None:
    result = template(values={"jobs": {"storeSecret": "postgres://db.example/jobs"}})
    assert result.returncode != 0 and "storeSecret" in result.stderr
