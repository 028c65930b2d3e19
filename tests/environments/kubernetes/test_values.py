"""Values have the effect that users of Kubernetes expect."""

import os
import subprocess
from pathlib import Path

import pytest
from kube import ROOT
from rendering import pods_of, render

GPU = "nvidia.com/gpu"


@pytest.mark.parametrize("agent", ["{gpus: 1}", "{resources: {limits: {nvidia.com/gpu: 1}}}"])
def test_gpus_can_be_requested_in_each_form(agent: str) -> None:
    cases = {
        "same": ("{}", {GPU: 1}),
        "count": ("{gpus: 2}", {GPU: 2}),
        "limit": ("{resources: {limits: {nvidia.com/gpu: '4'}}}", {GPU: 4}),
        "request": ("{resources: {requests: {nvidia.com/gpu: 3}}}", {GPU: 3}),
        "vendor": ("{gpuResource: habana.ai/gaudi}", {"habana.ai/gaudi": 1}),
        "mig": ("{gpus: 0, resources: {limits: {nvidia.com/mig-1g.5gb: 1}}}", {"nvidia.com/mig-1g.5gb": 1}),
        "none": ("{gpus: 0}", {}),
        "zero": ("{resources: {limits: {nvidia.com/gpu: '0'}}}", {}),
        "removed": ("{resources: {limits: {nvidia.com/gpu: null}}}", {}),
    }
    pools = "".join(f"\n  {name}: {values}" for name, (values, _) in cases.items())
    pods = pods_of(render(values=f"agent: {agent}\npools:{pools}"))
    for name, (_, limits) in cases.items():
        pod = pods[f"agent-{name}"]
        assert pod.container["resources"].get("limits", {}) == limits, name
        assert pod.env.get("NVIDIA_VISIBLE_DEVICES") == (None if limits else "void"), name
        assert limits.keys() <= {toleration["key"] for toleration in pod.spec.get("tolerations", [])}, name
        assert pod.owner["strategy"]["rollingUpdate"]["maxUnavailable"] == len(limits), name


def test_only_agents_get_gpus() -> None:
    for name, pod in pods_of(render(values="agent: {gpus: 1}")).items():
        for container in pod.spec["containers"] + pod.spec.get("initContainers", []):
            has_none = {"name": "NVIDIA_VISIBLE_DEVICES", "value": "void"} in container["env"]
            assert has_none == (name != "agent"), container["name"]


def test_only_mosectl_gets_the_cloud_role_of_the_admin_pod() -> None:
    role = {"eks.amazonaws.com/role-arn": "arn:aws:iam::111122223333:role/models"}
    objects = render(values={"admin": {"serviceAccountAnnotations": role}})
    pod = pods_of(objects)["admin"]
    assert objects[f"ServiceAccount/{pod.spec['serviceAccountName']}"]["metadata"]["annotations"] == role
    skipped = pod.metadata["annotations"]["eks.amazonaws.com/skip-containers"].split(",")
    assert {container["name"] for container in pod.spec["containers"]} - {*skipped} == {"mosectl"}


def test_driver_of_gke_is_added_to_the_paths_of_the_image(tmp_path: Path) -> None:
    container = pods_of(render(values="agent: {gpus: 1, args: ['a $b']}"))["agent"].container
    command = [word.replace("/usr/local/nvidia", str(tmp_path)) for word in container["command"] + container["args"]]
    agent = tmp_path / "mosec-node-agent"
    agent.write_text('#!/bin/sh\nprintf "%s\\n" "$LD_LIBRARY_PATH" "$LIBRARY_PATH" "$@"')
    agent.chmod(0o755)

    def start() -> list[str]:
        env = {"PATH": f"{tmp_path}:{os.defpath}", "LD_LIBRARY_PATH": "/image"}
        return subprocess.check_output(command, env=env, text=True).splitlines()

    assert start() == ["/image", "", "--label=pool=default", "a $b"]
    (tmp_path / "lib64").mkdir()
    assert start()[:2] == [f"/image:{tmp_path}/lib64", f"{tmp_path}/lib64"]


def test_pool_merges_replaces_and_removes_values() -> None:
    values = """
    agent:
      dataVolume: {emptyDir: {sizeLimit: 10Gi}}
      env: {A: {valueFrom: {secretKeyRef: {name: s, key: a}}}}
      nodeSelector: {zone: a}
      runtimeClassName: nvidia
      resources: {limits: {memory: 2Gi}}
    pools:
      merged:
        dataVolume: {emptyDir: {medium: Memory}}
        env: {A: {valueFrom: {secretKeyRef: {key: b}}}}
        nodeSelector: {disk: ssd}
      replaced:
        nodeSelector: {}
        dataVolume: {persistentVolumeClaim: {claimName: c}}
        env: {A: {valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}}
      removed:
        dataVolume: null
        env: {A: null}
        nodeSelector: null
        runtimeClassName: ""
        resources: {limits: {memory: null}}
      deleted: null
    """
    pods = pods_of(render(values=values))
    merged, replaced, removed = (pods[f"agent-{name}"] for name in ("merged", "replaced", "removed"))
    assert merged.volume_at("/var/lib/mosec") == {"emptyDir": {"sizeLimit": "10Gi", "medium": "Memory"}}
    assert merged.env["A"] == {"secretKeyRef": {"name": "s", "key": "b"}}
    assert merged.spec["nodeSelector"] == {"zone": "a", "disk": "ssd"}
    assert replaced.volume_at("/var/lib/mosec") == {"persistentVolumeClaim": {"claimName": "c"}}
    assert replaced.env["A"] == {"fieldRef": {"fieldPath": "spec.nodeName"}}
    assert replaced.spec["nodeSelector"] == {"zone": "a"}
    assert removed.volume_at("/var/lib/mosec") == {"emptyDir": {}}
    assert "A" not in removed.env and not {"nodeSelector", "runtimeClassName"} & removed.spec.keys()
    assert removed.container["resources"]["limits"] == {}
    assert "agent-deleted" not in pods


def test_names_and_paths_of_the_chart_are_free_for_users() -> None:
    values = """
    agent:
      volumes: [{name: data, persistentVolumeClaim: {claimName: c}}, {name: dshm, emptyDir: {medium: Memory}}]
      volumeMounts: [{name: data, mountPath: /data}, {name: dshm, mountPath: /dev/shm}, {name: tmp, mountPath: /cache}]
      env: {ADDRESS: "$(ZONE).$(POD_IP)", ZONE: a, POD_IP: {valueFrom: {fieldRef: {fieldPath: status.podIP}}}}
    """
    pod = pods_of(render(values=values))["agent"]
    assert pod.volume_at("/data") == {"persistentVolumeClaim": {"claimName": "c"}}
    assert pod.volume_at("/dev/shm") == {"emptyDir": {"medium": "Memory"}}
    assert pod.volume_at("/var/lib/mosec") == pod.volume_at("/cache") == {"emptyDir": {}}
    assert list(pod.env)[-2:] == ["ADDRESS", "MOSEC_ADVERTISE"]


def test_numeric_tags_keep_their_digits() -> None:
    pods = pods_of(render(values="{image: {tag: 20260131}, controlPlane: {imageTag: 0}}"))
    assert [pods[name].container["image"].partition(":")[2] for name in ("agent", "control")] == ["20260131", "0"]


def test_update_without_surge_stops_a_pod_first() -> None:
    pod = pods_of(render("--set", "agent.maxSurge=0"))["agent"]
    assert pod.owner["strategy"]["rollingUpdate"] == {"maxSurge": 0, "maxUnavailable": 1}


def test_only_volumes_of_the_user_block_cluster_autoscaler() -> None:
    blocking = {}
    for name, pod in pods_of(render(values="gateway: {volumes: [{name: own, emptyDir: {}}]}")).items():
        safe = pod.metadata["annotations"]["cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes"].split(",")
        blocking[name] = {volume["name"] for volume in pod.spec["volumes"] if volume.get("emptyDir") == {}} - set(safe)
    assert blocking == {"admin": set(), "agent": set(), "control": set(), "gateway": {"own"}}


def test_ingress_of_the_manual_leads_to_the_gateways() -> None:
    section = (ROOT / "docs/guides/install-kubernetes.md").read_text().split("## Add an Ingress")[1]
    limit = r"--set=ingress.annotations.nginx\.ingress\.kubernetes\.io/proxy-body-size=8m"
    objects = render(limit, values=section.split("```")[1].removeprefix("yaml"))
    [port] = objects["Service/mosec"]["spec"]["ports"]
    path = {
        "path": "/",
        "pathType": "Prefix",
        "backend": {"service": {"name": "mosec", "port": {"name": port["name"]}}},
    }
    assert objects["Ingress/mosec"]["spec"] == {
        "ingressClassName": "traefik",
        "rules": [{"host": "models.example.com", "http": {"paths": [path]}}],
        "tls": [{"secretName": "models-tls", "hosts": ["models.example.com"]}],
    }
    annotations = objects["Ingress/mosec"]["metadata"]["annotations"]
    assert annotations["nginx.ingress.kubernetes.io/proxy-body-size"] == "8m"
    assert annotations["nginx.ingress.kubernetes.io/proxy-read-timeout"] == "3600"
