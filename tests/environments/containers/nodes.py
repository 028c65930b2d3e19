"""A cluster whose agents run containers."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from containers.registry import CREDENTIALS
from containers.runtimes import PATH, Runtime
from kit import PROGRAMS, TIMEOUT, Cluster, Process, fetch_text

SERVICE = Path(__file__).parent / "service"


class Nodes(Cluster):
    """The deployer has logged in to the registry. The nodes have not, so they need the secret `registry`."""

    def __init__(self, runtime: Runtime, programs: Path = PROGRAMS, **env: object) -> None:
        super().__init__(programs=programs, env={"PATH": PATH, **runtime.variables, **env}, inherit=False)
        self.runtime = runtime

    def start(self, agents: int = 1, gateways: int = 1) -> None:
        self.mosectl("secret", "keygen", "secrets.key")
        self.start_member(1, "--secrets-key=secrets.key")
        for number in range(agents):
            self.start_node(number + 1)
        for number in range(gateways):
            self.start_gateway(number + 1, "--job-store=jobs.db")
        self.wait_until_ready()
        self.set_secret("registry", CREDENTIALS)

    def start_node(self, number: int = 1, *flags: object, **options: Any) -> Process:
        own = f"--containers={self.runtime.name}", f"--data-dir={self.directory}/agent-{number}"
        return self.start_agent(number, *own, *flags, **options)

    def set_secret(self, name: str, value: str) -> None:
        self.mosectl("secret", "set", name, "--raw", input=value)

    def manifest(self, name: str, image: str | None, **settings: object) -> dict[str, Any]:
        """Returns a pipeline that serves an image at `/` of the host `NAME.test`."""
        source = self.directory / "sources" / name
        source.mkdir(parents=True, exist_ok=True)
        stage = {"name": "app", "image": image, "image_secret": "registry"} | settings
        stages = [{key: value for key, value in stage.items() if value is not None}]
        routes = [{"host": f"{name}.test", "path": "/"}]
        return {"pipeline": name, "source": source, "stages": stages, "routes": routes}

    def deploy(self, pipeline: Path | Mapping[str, Any], *flags: object, **options: Any) -> str:
        login = {"DOCKER_CONFIG": self.runtime.registry.login}
        return super().deploy(pipeline, f"--timeout={TIMEOUT}s", *flags, env=login, **options)

    def serve(self, name: str, image: str, **settings: object) -> None:
        self.deploy(self.manifest(name, image, **settings))

    def serve_worker(self, name: str, worker: str, **settings: object) -> None:
        """Deploys a class of `service/probe.py` at `/NAME`."""
        stage = {"name": "worker", "worker": f"probe:{worker}", "timeout": f"{TIMEOUT}s"} | settings
        self.deploy({"pipeline": name, "source": SERVICE, "stages": [stage], "routes": [{"path": f"/{name}"}]})

    def refusal(self, name: str, image: str, **settings: object) -> str:
        """Returns the error of a deployment that must fail."""
        try:
            self.serve(name, image, **settings)
        except AssertionError as error:
            return str(error).partition(" exited with ")[2]
        raise AssertionError(f"{image!r} was deployed with {settings}")

    def version(self, name: str, gateway: int = 0) -> str:
        return fetch_text(f"{self.urls[gateway]}/", headers={"Host": f"{name}.test"})

    def wait_for_version(self, name: str, version: str) -> None:
        self.wait_until(lambda: self.version(name) == version, f"{version} from {name}", ignore=(AssertionError,))

    def replicas(self, name: str) -> list[Any]:
        return [
            each for revision in self.status()["pipelines"] if revision["name"] == name for each in revision["replicas"]
        ]

    def wait_for_containers(self, count: int) -> None:
        """Waits until the runtime has exactly this number of containers, and all of them run."""
        self.wait_until(lambda: len(self.runtime.servers()) == count == len(self.runtime.ids()), f"{count} containers")

    def delete_pipelines(self) -> None:
        for name in {revision["name"] for revision in self.status()["pipelines"]}:
            self.mosectl("delete", name)
