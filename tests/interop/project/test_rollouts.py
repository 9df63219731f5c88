"""The Helm chart and kubernetes.yaml under Kubernetes' own controllers. Run it with `just kubernetes`."""

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from harness.cluster import binary
from harness.kubernetes import Kubernetes
from harness.paths import ROOT
from harness.process import HarnessError, call, wait_for

CHART = ROOT / "deploy" / "helm"
MANIFEST = ROOT / "deploy" / "kubernetes.yaml"
# 0.1.0 has neither file, and 0.2.0 has no chart. All run with the binary of 0.6.0, which needs no secret.
RELEASES = {"0.2.0": "fff3a33", "0.3.0": "62c5145", "0.4.0": "d6a70ba", "0.6.0": "53acf877"}
OLD_IMAGE = "--set=image.tag=released"
NEW_IMAGE = "--set=image.tag=local"
HOSTS = [f"quorate-{pod}.quorate-nodes.default.svc" for pod in range(5)]
LOGIN = ("--user=root", "--password=s3cret")
ADMIN_KEYS = ("--from-literal=username=root", "--from-literal=password=s3cret")
RESTART = ("kubectl", "rollout", "restart", "statefulset/quorate")


@pytest.fixture
def kube(tmp_path: Path) -> Iterator[Kubernetes]:
    kube = Kubernetes(tmp_path)
    with kube.running():
        yield kube


def quorate(*arguments: str) -> str:
    return call([binary(), *arguments], env={"QUORATE_ENDPOINT": ",".join(HOSTS[:3])})


def add_root(kube: Kubernetes) -> None:
    """As NOTES.txt says."""
    command = (
        "quorate",
        "user",
        "add",
        "root",
        "--role=admin",
        "--new-password=s3cret",
        f"--endpoint={HOSTS[0]}",
    )
    call(kube.exec_command("quorate-0", *command), kube.variables("quorate-0"))


def cluster_secret(kube: Kubernetes) -> str:
    return kube.run("kubectl", "get", "secret", "quorate-cluster-secret", "--output=jsonpath={.data.secret}")


def create_cluster_secret(kube: Kubernetes) -> None:
    file = kube.directory / "cluster.secret"
    quorate("secret", "new", str(file))
    kube.run("kubectl", "create", "secret", "generic", "quorate-cluster-secret", f"--from-file=secret={file}")


def upgrade(kube: Kubernetes, *options: str, chart: Path = CHART) -> None:
    kube.run("helm", "upgrade", "--install", "quorate", chart, *options)


def refused(kube: Kubernetes, reason: str, *options: str) -> None:
    logs = set(kube.directory.glob("quorate-members-*.log"))
    with pytest.raises(HarnessError, match="pre-upgrade hooks failed"):
        upgrade(kube, *options)
    assert any(reason in log.read_text() for log in set(kube.directory.glob("quorate-members-*.log")) - logs)


def rolled_out(kube: Kubernetes) -> None:
    kube.run("kubectl", "rollout", "status", "statefulset/quorate", "--timeout=8m")
    wait_for("no terminating pod", lambda: "Terminating" not in kube.run("kubectl", "get", "pods"))


def becomes(kube: Kubernetes, pod: int, *, ready: bool) -> None:
    def has_become() -> bool:
        conditions = kube.pods().get(f"quorate-{pod}", {}).get("status", {}).get("conditions", [])
        return any(it["type"] == "Ready" and it["status"] == str(ready) for it in conditions)

    wait_for(f"pod {pod} to have ready={ready}", has_become, 300)


def take_down(kube: Kubernetes, pod: int) -> None:
    kube.down.add(f"quorate-{pod}")
    becomes(kube, pod, ready=False)


def is_replaced(kube: Kubernetes, pod: int, uid: str) -> bool:
    return bool(kube.pods().get(f"quorate-{pod}", {}).get("metadata", {}).get("uid", uid) != uid)


def uid(kube: Kubernetes, pod: int) -> str:
    return str(kube.pods()[f"quorate-{pod}"]["metadata"]["uid"])


def waits(kube: Kubernetes, pod: int, old_uid: str, reason: str, *options: str) -> None:
    """The controller has deleted the pod, and its node still serves."""
    log = kube.directory / f"quorate-{pod}-{old_uid[:8]}.log"
    wait_for("the hook", lambda: is_replaced(kube, pod, old_uid) or reason in log.read_text(), 300)
    quorate("queue", "declare", f"while-{pod}-waits", *options)
    assert not is_replaced(kube, pod, old_uid), "the node stopped, and the majority with it"


def released(kube: Kubernetes, version: str) -> Path:
    archive = kube.directory / "release.tar"
    call(["git", "archive", f"--output={archive}", RELEASES[version], "deploy"], cwd=ROOT)
    call(["tar", "-xf", archive], cwd=kube.directory)
    return kube.directory / "deploy"


def test_the_manifest_has_the_hook_of_the_chart() -> None:
    *_, nodes = yaml.safe_load_all(MANIFEST.read_text())
    hook = nodes["spec"]["template"]["spec"]["containers"][0]["lifecycle"]["preStop"]["exec"]["command"][2]
    assert (
        hook == (CHART / "files" / "pre-stop.sh").read_text().split("\n#   pre-stop.sh")[1].split("\n", 1)[1]
    )


def test_an_install_is_closed_and_its_secret_outlives_it(kube: Kubernetes) -> None:
    upgrade(kube)
    rolled_out(kube)
    with pytest.raises(HarnessError, match="LOGIN_REFUSED"):
        quorate("queue", "list", "--json")
    add_root(kube)
    quorate("queue", "declare", "jobs", *LOGIN)
    secret = cluster_secret(kube)
    upgrade(kube)
    kube.run("helm", "rollback", "quorate")
    kube.run("helm", "uninstall", "quorate")
    upgrade(kube)
    assert cluster_secret(kube) == secret


def test_a_release_without_logins_is_upgraded_only_if_it_stays_open(kube: Kubernetes) -> None:
    upgrade(kube, OLD_IMAGE, chart=released(kube, "0.6.0") / "helm")
    rolled_out(kube)
    quorate("queue", "declare", "kept")
    old = [uid(kube, pod) for pod in range(3)]
    refused(kube, "would lock them out", "--reuse-values", NEW_IMAGE)
    assert [uid(kube, pod) for pod in range(3)] == old

    # The rollback comes while a node of 0.6.0 still holds the machine version back.
    upgrade(kube, "--reuse-values", NEW_IMAGE, "--set=open=true")
    secret = cluster_secret(kube)
    wait_for("a new pod 2", lambda: is_replaced(kube, 2, old[2]))
    becomes(kube, 2, ready=True)
    kube.run("helm", "rollback", "quorate", "1")
    rolled_out(kube)
    kube.run("helm", "rollback", "quorate", "3")
    rolled_out(kube)
    assert cluster_secret(kube) == secret
    assert "kept" in quorate("queue", "list")
    add_root(kube)


def test_a_release_with_logins_is_upgraded_without_a_new_value(kube: Kubernetes) -> None:
    kube.run("kubectl", "create", "secret", "generic", "admin", *ADMIN_KEYS)
    upgrade(kube, OLD_IMAGE, "--set=admin.existingSecret=admin", chart=released(kube, "0.6.0") / "helm")
    rolled_out(kube)
    take_down(kube, 0)
    refused(kube, "quorate-2 is not safe to stop", "--reuse-values", NEW_IMAGE)
    kube.down.clear()
    rolled_out(kube)
    upgrade(kube, "--reuse-values", NEW_IMAGE)
    rolled_out(kube)
    quorate("queue", "declare", "jobs", *LOGIN)


def test_an_upgrade_keeps_the_majority_while_pod_0_is_down(kube: Kubernetes) -> None:
    files = kube.directory
    call([binary(), "tls", "init", ",".join(HOSTS), "--dir", files])
    keys = {"ca.crt": "ca.pem", "tls.crt": f"{HOSTS[0]}.pem", "tls.key": f"{HOSTS[0]}.key"}
    create = ("kubectl", "create", "secret", "generic")
    kube.run(*create, "tls", *(f"--from-file={key}={files / file}" for key, file in keys.items()))
    kube.run(*create, "admin", *ADMIN_KEYS)
    options = (*LOGIN, f"--tls-ca={files}/ca.pem")
    upgrade(kube, "--set=admin.existingSecret=admin,tls.existingSecret=tls")
    rolled_out(kube)
    old = [uid(kube, pod) for pod in range(3)]

    take_down(kube, 0)
    change = ("--reuse-values", "--set=image.tag=next")
    refused(kube, "quorate-2 is not safe to stop", *change)
    upgrade(kube, *change, "--no-hooks")
    waits(kube, 2, old[2], "quorate-2 is not safe to stop", *options)

    # The same in the middle of the rollout.
    kube.down.clear()
    wait_for("a new pod 2", lambda: is_replaced(kube, 2, old[2]))
    becomes(kube, 2, ready=True)
    take_down(kube, 0)
    waits(kube, 1, old[1], "quorate-1 is not safe to stop", *options)

    call(kube.exec_command("quorate-1", "bash", "-c", "kill 1"))
    wait_for("the forced stop", lambda: is_replaced(kube, 1, old[1]))
    kube.down.clear()
    rolled_out(kube)


def test_the_manifest_keeps_the_majority_and_stops_as_a_whole(kube: Kubernetes) -> None:
    create_cluster_secret(kube)
    kube.run("kubectl", "apply", "-f", MANIFEST)
    rolled_out(kube)
    add_root(kube)
    take_down(kube, 0)
    old = uid(kube, 2)
    kube.run(*RESTART)
    waits(kube, 2, old, "quorate-2 is not safe to stop", *LOGIN)
    kube.down.clear()
    rolled_out(kube)

    kube.run("kubectl", "delete", "pods", "--all", "--timeout=5m")
    rolled_out(kube)

    # Without pod 0, no other is ever safe to stop.
    take_down(kube, 0)
    kube.run("kubectl", "scale", "statefulset/quorate", "--replicas=0")
    wait_for("all pods to stop", lambda: not kube.pods(), 300)
    kube.down.clear()
    kube.run("kubectl", "scale", "statefulset/quorate", "--replicas=3")
    rolled_out(kube)
    assert "while-2-waits" in quorate("queue", "list", *LOGIN)


def test_a_bad_setting_and_a_bad_image_are_rolled_back(kube: Kubernetes) -> None:
    upgrade(kube)
    rolled_out(kube)
    untouched = uid(kube, 1)
    # The job would not start with the missing image.
    for change in (["--set=settings.heartbeat=never"], ["--set=image.tag=missing", "--no-hooks"]):
        old = uid(kube, 2)
        upgrade(kube, *change)
        wait_for("a new pod 2", lambda: is_replaced(kube, 2, old))  # noqa: B023
        becomes(kube, 2, ready=False)
        kube.run("helm", "rollback", "quorate", "1")
        rolled_out(kube)
    assert uid(kube, 1) == untouched

    take_down(kube, 0)
    kube.run("helm", "uninstall", "quorate")
    wait_for("all pods to stop", lambda: not kube.pods(), 300)


def test_an_install_with_a_bad_image_is_repaired(kube: Kubernetes) -> None:
    upgrade(kube, "--set=image.tag=missing")
    becomes(kube, 0, ready=False)
    upgrade(kube, "--set=image.tag=next")
    # The controller replaces only pod 2, which cannot become ready alone.
    kube.run("kubectl", "delete", "pods", "quorate-0", "quorate-1")
    rolled_out(kube)


def test_a_single_node_is_rolled_back_but_not_changed_blindly(kube: Kubernetes) -> None:
    upgrade(kube, "--set=replicaCount=1")
    rolled_out(kube)
    upgrade(kube, "--set=replicaCount=1,settings.heartbeat=never")
    becomes(kube, 0, ready=False)
    kube.run("helm", "rollback", "quorate")
    rolled_out(kube)
    kube.has_dns = False
    refused(kube, "the state of the cluster is unknown", "--set=replicaCount=1")


def test_five_nodes_shrink_to_three_and_to_one(kube: Kubernetes) -> None:
    upgrade(kube, "--set=replicaCount=5")
    rolled_out(kube)
    add_root(kube)
    take_down(kube, 0)
    refused(kube, "would remain, and is not ready", "--set=replicaCount=3")
    kube.down.clear()
    rolled_out(kube)
    for count in (3, 1):
        upgrade(kube, f"--set=replicaCount={count}")
        rolled_out(kube)
        status = json.loads(call([binary(), "cluster", "status", "--json", f"--endpoint={HOSTS[0]}", *LOGIN]))
        assert len(status["nodes"][0]["members"]) == len(kube.pods()) == count


@pytest.mark.parametrize("version", ["0.3.0", "0.4.0"])
def test_a_released_chart_is_upgraded_with_its_values(kube: Kubernetes, version: str) -> None:
    upgrade(kube, OLD_IMAGE, chart=released(kube, version) / "helm")
    change = ("--reuse-values", NEW_IMAGE, "--set=open=true")
    rolled_out(kube)
    take_down(kube, 0)
    refused(kube, "quorate-2 is not safe to stop", *change)
    kube.down.clear()
    rolled_out(kube)
    upgrade(kube, *change)
    rolled_out(kube)
    assert all("lifecycle" in pod["spec"]["containers"][0] for pod in kube.pods().values())


@pytest.mark.parametrize("version", RELEASES)
def test_a_released_manifest_is_upgraded(kube: Kubernetes, version: str) -> None:
    old = (released(kube, version) / "kubernetes.yaml").read_text()
    old = re.sub(r"image: quorate:\S+", "image: quorate:released", old)
    new = MANIFEST.read_text().replace("# - { name: QUORATE_OPEN", "- { name: QUORATE_OPEN")
    create_cluster_secret(kube)
    for text in (old, new):
        (kube.directory / "manifest.yaml").write_text(text)
        kube.run("kubectl", "apply", "-f", kube.directory / "manifest.yaml")
        rolled_out(kube)
        quorate("queue", "list")
