"""Runs a release of the Helm chart as local processes, in place of Kubernetes. Use it inside the namespace.

Pod N has the address 192.0.2.N+1, which replaces its DNS name. It is on the loopback device, but a node does
not count it as loopback. Volumes and Secrets are directories.
"""

import base64
import os
import re
import shutil
import signal
from pathlib import Path
from typing import Any

import requests
import yaml

from .cluster import binary
from .paths import ROOT
from .process import HarnessError, Process, call, wait_for

NAME = "mq-quorate"
POD_HOST = re.compile(rf"{NAME}-(\d+)\.{NAME}-nodes\.shop\.svc")
LOOKUP = re.compile(r'lookup "[^"]*" "(\w+)" [^}]*')
NETWORK = "192.0.2"
Manifest = dict[str, Any]


def program() -> str:
    """Installs helm from conda-forge if there is none."""
    prefix = ROOT / "target" / "helm"
    if found := shutil.which("helm") or shutil.which(prefix / "bin" / "helm"):
        return str(found)
    options = ["--yes", "--quiet", f"--prefix={prefix}", "--channel=conda-forge"]
    call(["micromamba", "create", *options, "kubernetes-helm=4.2.0"])
    return str(prefix / "bin" / "helm")


def address(pod: int) -> str:
    return f"{NETWORK}.{pod + 1}"


class Release:
    def __init__(self, directory: Path, logs: Path) -> None:
        self.pods: dict[int, Process] = {}
        self._directory = directory
        self._logs = logs
        self._spec: Manifest = {}
        self._chart = shutil.copytree(ROOT / "deploy" / "helm", directory / "chart")
        # `helm template` looks nothing up, so each applied object is a file of the chart.
        for template in (self._chart / "templates").iterdir():
            template.write_text(LOOKUP.sub(r'.Files.Get "\1.yaml" | fromYaml ', template.read_text()))
        call(["ip", "address", "replace", f"{NETWORK}.1/24", "dev", "lo"])

    def secret(self, name: str) -> Path:
        """The directory with a file for each key."""
        directory = self._directory / "secrets" / name
        directory.mkdir(parents=True, exist_ok=True)
        return directory

    def apply(self, *values: str, wait: bool = True) -> None:
        """As `helm upgrade --install`: the hook, then scaling, then a rolling update."""
        options = [f"--set={value}" for value in values]
        rendered = call([program(), "template", "mq", self._chart, "--namespace=shop", *options])
        kinds = {manifest["kind"]: manifest for manifest in yaml.safe_load_all(rendered) if manifest}
        if self._spec:
            call(*self._command(kinds["Job"]["spec"]["template"]["spec"], None))
        for kind, manifest in kinds.items():
            (self._chart / f"{kind}.yaml").write_text(yaml.safe_dump(manifest))
        if secret := kinds.get("Secret"):
            for key, value in secret["data"].items():
                (self.secret(secret["metadata"]["name"]) / key).write_bytes(base64.b64decode(value))
        count, spec = (
            kinds["StatefulSet"]["spec"]["replicas"],
            kinds["StatefulSet"]["spec"]["template"]["spec"],
        )
        outdated = [pod for pod in self.pods if pod < count and spec != self._spec]
        self._spec = spec
        for pod in [pod for pod in self.pods if pod >= count]:
            self.pods.pop(pod).stop(signal.SIGTERM)
        for pod in range(len(self.pods), count):
            self.start(pod)
        for pod in sorted(outdated, reverse=True):
            self.wait_until_ready()
            self.pods[pod].stop(signal.SIGTERM)
            self.start(pod)
        if wait:
            self.wait_until_ready()

    def start(self, pod: int) -> None:
        command, env = self._command(self._spec, pod)
        self.pods[pod] = Process(command, self._logs / f"{NAME}-{pod}.log", env)

    def exec(self, pod: int, *arguments: str) -> str:
        """Runs `quorate` with the pod's variables, as `kubectl exec` does."""
        _, env = self._command(self._spec, pod)
        return call([binary(), *arguments, f"--endpoint={address(pod)}"], env)

    def delete_claim(self, pod: int) -> None:
        shutil.rmtree(self._directory / f"data-{pod}")

    def wait_until_ready(self) -> None:
        wait_for("all pods to be ready", lambda: all(self._is_ready(pod) for pod in self.pods))

    def kill(self) -> None:
        for process in self.pods.values():
            process.kill()

    def _is_ready(self, pod: int) -> bool:
        if (status := self.pods[pod].status()) is not None:
            raise HarnessError(f"pod {pod} exited with {status}:\n{self.pods[pod].output()[-2000:]}")
        container = self._spec["containers"][0]
        probe = container["readinessProbe"]["httpGet"]
        port = next(port["containerPort"] for port in container["ports"] if port["name"] == probe["port"])
        try:
            return requests.get(f"http://{address(pod)}:{port}{probe['path']}", timeout=10).ok
        except requests.RequestException:
            return False

    def _command(self, spec: Manifest, pod: int | None) -> tuple[list[str], dict[str, str]]:
        """The command line and the variables of a node's pod, or with None of the job's."""
        container = spec["containers"][0]
        secrets = {volume["name"]: volume["secret"]["secretName"] for volume in spec.get("volumes", [])}
        mounts = [mount for mount in container.get("volumeMounts", []) if mount["name"] in secrets]

        def host(match: re.Match[str]) -> str:
            exists = pod is not None or int(match[1]) in self.pods
            # An empty name does not resolve.
            return address(int(match[1])) if exists else ""

        def local(text: str) -> str:
            for mount in mounts:
                directory = self.secret(secrets[mount["name"]])
                text = re.sub(f"(^|=){mount['mountPath']}/", rf"\g<1>{directory}/", text)
            return POD_HOST.sub(host, text.replace("$(POD_NAME)", f"{NAME}-{pod}"))

        env = {"PATH": f"{binary().parent}:{os.environ['PATH']}"}
        if pod is not None:
            # As deploy/Dockerfile sets them.
            data = str(self._directory / f"data-{pod}")
            env |= {"QUORATE_BIND": address(pod), "QUORATE_DATA": data, "QUORATE_AMQP_PORT": "5672"}
        for variable in container["env"]:
            if key := variable.get("valueFrom", {}).get("secretKeyRef"):
                file = self.secret(key["name"]) / key["key"]
                if file.exists() or not key.get("optional"):
                    env[variable["name"]] = file.read_text()
            elif variable["name"] == "QUORATE_ZONE" and pod is not None:
                env["QUORATE_ZONE"] = f"zone-{pod % 3}"
            elif "value" in variable:
                env[variable["name"]] = local(variable["value"])
        return [*container.get("command", [str(binary())]), *map(local, container["args"])], env
