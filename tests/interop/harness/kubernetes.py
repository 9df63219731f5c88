"""Kubernetes' API server and controllers, with a stand-in for the scheduler, the kubelet and DNS. Needs root.

A container is a local process with PID 1 in its own namespace. The tag `released` runs $QUORATE_BIN_OLD,
`missing` never starts, and any other runs the current build. Only the readiness probe runs. /etc/hosts
follows the EndpointSlices. Use it in network and mount namespaces of its own.
"""

import base64
import os
import re
import signal
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from threading import Event
from typing import Any

import requests

from .cluster import binary
from .process import HarnessError, Process, call, wait_for

Manifest = dict[str, Any]
SERVER = "https://127.0.0.1:6443"
CONTROLLERS = "statefulset,job,endpointslice,garbagecollector"
# EndpointSlices refuse loopback addresses, so the loopback device gets this network.
NETWORK = "192.0.2"
HOSTS_BYTES = 16384
POLL_EVERY_S = 0.5


class Kubernetes:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        # The names of pods whose process is killed and not restarted.
        self.down: set[str] = set()
        self.has_dns = True
        self._addresses: dict[str, str] = {}
        self._containers: dict[str, Process] = {}
        self._variables: dict[str, dict[str, str]] = {}
        self._stopping = Event()
        self._session = requests.Session()
        self._session.trust_env = False
        self._session.headers["Authorization"] = "Bearer admin"
        self._session.verify = str(directory / "apiserver.crt")

    def run(self, *command: str | Path) -> str:
        """Runs kubectl or helm."""
        return call(command, {"KUBECONFIG": str(self.directory / "kubeconfig")})

    def pods(self) -> dict[str, Manifest]:
        pods = self._api("GET", "pods")["items"]
        return {pod["metadata"]["name"]: pod for pod in pods}

    def log(self, pod: Manifest) -> Path:
        return self.directory / f"{pod['metadata']['name']}-{pod['metadata']['uid'][:8]}.log"

    def exec_command(self, name: str, *command: str) -> list[str]:
        """The command line that does what `kubectl exec` does."""
        return ["nsenter", f"--target={self._pid(name)}", "--pid", "--mount", *command]

    def variables(self, name: str) -> dict[str, str]:
        """The variables that `kubectl exec` gives a command."""
        return self._variables[name]

    @contextmanager
    def running(self) -> Iterator[None]:
        with ExitStack() as stack:
            self._set_up_network(stack)
            self._start_control_plane(stack)
            executor = stack.enter_context(ThreadPoolExecutor(64))
            watch = executor.submit(self._watch, executor)
            try:
                yield
            finally:
                self._stopping.set()
            watch.result()

    def _set_up_network(self, stack: ExitStack) -> None:
        if len(call(["ip", "-oneline", "link", "show", "up"]).splitlines()) > 1:
            raise HarnessError("this needs namespaces of its own: run `just kubernetes`")
        call(["ip", "link", "set", "lo", "up"])
        call(["ip", "address", "replace", f"{NETWORK}.1/24", "dev", "lo"])
        for name, text in {"hosts": "127.0.0.1 localhost\n", "nsswitch.conf": "hosts: files\n"}.items():
            (self.directory / name).write_text(text)
            call(["mount", "--bind", self.directory / name, f"/etc/{name}"])
            stack.callback(call, ["umount", f"/etc/{name}"])

    def _start_control_plane(self, stack: ExitStack) -> None:
        def start(line: str) -> None:
            command = line.split()
            stack.enter_context(Process(command, self.directory / f"{command[0]}.log", cwd=self.directory))

        def is_ready() -> bool:
            with suppress(OSError):
                return self._session.get(f"{SERVER}/api/v1/namespaces/default", timeout=10).ok
            return False

        call(["openssl", "genrsa", "-out", self.directory / "sa.key", "2048"])
        (self.directory / "users.csv").write_text("admin,admin,1,system:masters\n")
        start("etcd --data-dir=etcd --unsafe-no-fsync")
        start(
            "kube-apiserver --etcd-servers=http://127.0.0.1:2379 --cert-dir=. --bind-address=127.0.0.1"
            " --advertise-address=127.0.0.1 --endpoint-reconciler-type=none --token-auth-file=users.csv"
            f" --service-account-issuer={SERVER} --service-account-key-file=sa.key"
            " --service-account-signing-key-file=sa.key --disable-admission-plugins=ServiceAccount"
        )
        wait_for("the API server", is_ready, 300)
        for setting in (
            f"set-cluster test --server={SERVER} --certificate-authority={self._session.verify}",
            "set-credentials admin --token=admin",
            "set-context test --cluster=test --user=admin",
            "use-context test",
        ):
            self.run("kubectl", "config", *setting.split())
        self._session.post(f"{SERVER}/api/v1/nodes", json={"metadata": {"name": "machine"}})
        start(
            f"kube-controller-manager --kubeconfig=kubeconfig --controllers={CONTROLLERS}"
            " --leader-elect=false --secure-port=0"
        )

    def _api(self, method: str, path: str, body: Manifest | None = None, group: str = "api/v1") -> Manifest:
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        url = f"{SERVER}/{group}/namespaces/default/{path}"
        answer: Manifest = self._session.request(
            method, url, json=body, headers={"Content-Type": kind}, timeout=60
        ).json()
        return answer

    def _watch(self, executor: ThreadPoolExecutor) -> None:
        workers: dict[str, Future[None]] = {}
        while not self._stopping.wait(POLL_EVERY_S):
            for pod in self.pods().values():
                if pod["metadata"]["uid"] not in workers:
                    workers[pod["metadata"]["uid"]] = executor.submit(self._run_pod, pod)
            for worker in filter(Future.done, workers.values()):
                worker.result()
            self._write_hosts()

    def _write_hosts(self) -> None:
        lines = ["127.0.0.1 kubernetes.default.svc"]
        for endpoints in self._api("GET", "endpointslices", group="apis/discovery.k8s.io/v1")["items"]:
            service = f"{endpoints['metadata']['labels']['kubernetes.io/service-name']}.default.svc"
            for it in endpoints["endpoints"] or []:
                if it["conditions"]["ready"]:
                    lines.append(f"{it['addresses'][0]} {it['targetRef']['name']}.{service} {service}")
        text = "\n".join(["127.0.0.1 localhost", *(lines if self.has_dns else []), ""])
        # Not truncated first, because a reader would find it empty.
        with (self.directory / "hosts").open("r+b", buffering=0) as file:
            file.write(text.ljust(HOSTS_BYTES).encode())

    def _run_pod(self, pod: Manifest) -> None:
        name, spec = pod["metadata"]["name"], pod["spec"]
        container = spec["containers"][0]
        address = self._addresses.setdefault(name, f"{NETWORK}.{len(self._addresses) + 2}")
        self._api("POST", f"pods/{name}/binding", {"metadata": {"name": name}, "target": {"name": "machine"}})
        env, command, hook_command = self._container(pod, address)
        self._variables[name] = env
        has_image = not container["image"].endswith(":missing")
        process: Process | None = None
        hook: Process | None = None
        reported, deleted_at, start_at = None, None, 0.0
        with ExitStack() as stack:
            while not self._stopping.wait(POLL_EVERY_S):
                metadata = self._api("GET", f"pods/{name}")["metadata"]
                if metadata.get("uid") != pod["metadata"]["uid"]:
                    return
                if process and name in self.down:
                    process.kill()
                runs = process is not None and process.status() is None
                phase = "Running"
                if "deletionTimestamp" in metadata:
                    deleted_at = deleted_at or time.monotonic()
                    if not runs or time.monotonic() - deleted_at > metadata["deletionGracePeriodSeconds"]:
                        stack.close()
                        self._api("DELETE", f"pods/{name}", {"gracePeriodSeconds": 0})
                        return
                    if hook_command and not hook:
                        hook = Process(self.exec_command(name, *hook_command), self.log(pod), env)
                        stack.enter_context(hook)
                    if not hook or hook.status() is not None:
                        with suppress(OSError, IndexError):
                            os.kill(self._pid(name), signal.SIGTERM)
                        assert process
                        process.wait(30)
                elif process and not runs and spec["restartPolicy"] == "Never":
                    phase = "Failed" if process.status() else "Succeeded"
                elif not runs and has_image and name not in self.down and time.monotonic() > start_at:
                    unshare = ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc"]
                    process = stack.enter_context(Process([*unshare, *command], self.log(pod), env))
                    self._containers[name], start_at = process, time.monotonic() + 10
                status = {
                    "phase": phase,
                    "podIP": address,
                    "podIPs": [{"ip": address}],
                    "ready": str(runs and "readinessProbe" in container and is_ready(address)),
                }
                if status != reported:
                    reported = dict(status)
                    now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
                    ready = {"type": "Ready", "status": status.pop("ready"), "lastTransitionTime": now}
                    self._api("PATCH", f"pods/{name}/status", {"status": {**status, "conditions": [ready]}})

    def _container(self, pod: Manifest, address: str) -> tuple[dict[str, str], list[str], list[str]]:
        """The variables, the command line and the preStop hook."""
        container = pod["spec"]["containers"][0]
        directory = self.directory / pod["metadata"]["name"]
        (directory / "bin").mkdir(parents=True, exist_ok=True)
        program = directory / "bin" / "quorate"
        program.unlink(missing_ok=True)
        program.symlink_to(
            os.environ["QUORATE_BIN_OLD"] if container["image"].endswith(":released") else binary()
        )

        def secret(name: str) -> dict[str, str]:
            data = self._api("GET", f"secrets/{name}")["data"]
            return {key: base64.b64decode(value).decode() for key, value in data.items()}

        def mounted(text: str) -> str:
            return re.sub("(^|=)/tls/", rf"\g<1>{directory}/", text)

        def expanded(text: str) -> str:
            return mounted(re.sub(r"\$\((\w+)\)|\$(\$)", lambda it: it[2] or env.get(it[1], it[0]), text))

        for volume in pod["spec"].get("volumes", []):
            if volume["name"] == "tls":
                for key, value in secret(volume["secret"]["secretName"]).items():
                    (directory / key).write_text(value)
        env = {"PATH": f"{directory}/bin:{os.environ['PATH']}"}
        for variable in container["env"]:
            source = variable.get("valueFrom", {})
            if reference := source.get("secretKeyRef"):
                if reference.get("optional") and "data" not in self._api(
                    "GET", f"secrets/{reference['name']}"
                ):
                    continue
                value = secret(reference["name"])[reference["key"]]
            elif field := source.get("fieldRef"):
                value = pod["metadata"].get(field["fieldPath"].removeprefix("metadata."), "")
            else:
                value = expanded(variable["value"])
            env[variable["name"]] = value
        env |= {"QUORATE_BIND": address, "QUORATE_DATA": str(directory / "data")}
        command = [*container.get("command", ["quorate"]), *container["args"]]
        hook = container.get("lifecycle", {}).get("preStop", {}).get("exec", {}).get("command", [])
        return env, list(map(expanded, command)), list(map(mounted, hook))

    def _pid(self, name: str) -> int:
        unshare = self._containers[name].pid
        return int(Path(f"/proc/{unshare}/task/{unshare}/children").read_text().split()[0])


def is_ready(host: str) -> bool:
    with requests.Session() as session, suppress(requests.RequestException):
        session.trust_env = False
        return session.get(f"http://{host}:7480/readyz", timeout=5).ok
    return False
