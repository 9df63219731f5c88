"""The Helm chart's command lines, as local processes, through the life of a release."""

import json
import shutil
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from threading import Event

import pika
import pytest
import yaml

from harness.broker import PORT
from harness.cluster import binary
from harness.helm import NAME, Release, address, program
from harness.paths import ROOT
from harness.process import HarnessError, call, wait_for

ADMIN = "admin.existingSecret=admin"
OPEN = "open=true"
TLS = "tls.existingSecret=tls"
LOGIN = ("--user=root", "--password=s3cret")


@pytest.fixture
def release(tmp_path: Path, logs: Path) -> Iterator[Release]:
    release = Release(tmp_path, logs)
    (release.secret("admin") / "username").write_text("root")
    (release.secret("admin") / "password").write_text("s3cret")
    call([binary(), "tls", "init", ",".join(map(address, range(5))), "--dir", tmp_path])
    files = {"ca.crt": "ca.pem", "tls.crt": f"{address(0)}.pem", "tls.key": f"{address(0)}.key"}
    for key, file in files.items():
        shutil.copy(tmp_path / file, release.secret("tls") / key)
    yield release
    release.kill()


def quorate(*arguments: str) -> str:
    return call([binary(), *arguments], env={"QUORATE_ENDPOINT": ",".join(map(address, range(3)))})


def members(*options: str) -> list[str]:
    status = json.loads(quorate("cluster", "status", "--json", *options))
    leader = next(node for node in status["nodes"] if node["address"] == status["leader"])
    return sorted(member["name"] for member in leader["members"] if member["voter"])


def pods(count: int) -> list[str]:
    return [f"{NAME}-{pod}" for pod in range(count)]


@contextmanager
def publishing(queue: str, *options: str) -> Iterator[None]:
    """Every publish meanwhile must be confirmed, and be in the queue afterwards."""
    done = Event()

    def depth() -> int:
        return len(quorate("browse", queue, "--json", "--limit=100000", *options).splitlines())

    def publish() -> int:
        count = 0
        while not done.wait(0.2):
            quorate("publish", queue, "message", *options)
            count += 1
        return count

    quorate("queue", "declare", queue, *options)
    with ThreadPoolExecutor() as executor:
        published = executor.submit(publish)
        try:
            yield
        finally:
            done.set()
    assert published.result() == depth()


def grace_period_s(manifests: str) -> int:
    [nodes] = [it for it in yaml.safe_load_all(manifests) if it and it["kind"] == "StatefulSet"]
    return int(nodes["spec"]["template"]["spec"]["terminationGracePeriodSeconds"])


def rendered(*options: str) -> str:
    return call([program(), "template", "mq", ROOT / "deploy" / "helm", *options])


@pytest.mark.parametrize(
    ("values", "seconds"),
    [
        ("replicaCount=3", 1830),
        ("replicaCount=1", 30),
        ("terminationGracePeriodSeconds=90", 1890),
        ("safeToStopWaitSeconds=31536000", 31536030),
        # As after `helm upgrade --reuse-values` from a chart that lacked it.
        ("safeToStopWaitSeconds=null", 1830),
    ],
)
def test_the_grace_period_is_the_wait_of_the_hook_and_the_time_to_stop(values: str, seconds: int) -> None:
    assert grace_period_s(rendered(f"--set={values}")) == seconds


def test_the_manifest_has_the_grace_period_of_the_chart() -> None:
    assert grace_period_s((ROOT / "deploy" / "kubernetes.yaml").read_text()) == grace_period_s(rendered())


def test_the_first_client_needs_a_login_and_lost_volumes_are_replaced(release: Release) -> None:
    def first_answer(pod: int) -> str | None:
        try:
            pika.BlockingConnection(pika.ConnectionParameters(address(pod), PORT)).close()
        except (
            pika.exceptions.AMQPError,
            pika.adapters.utils.connection_workflow.AMQPConnectorException,
        ) as error:
            return "refused" if "403" in repr(error) else None
        return "accepted"

    release.apply(ADMIN, "extraEnv[0].name=QUORATE_LOG,extraEnv[0].value=warn", wait=False)
    with ThreadPoolExecutor(3) as executor:
        answers = executor.map(lambda pod: wait_for("an answer", lambda: first_answer(pod)), range(3))
        assert list(answers) == ["refused"] * 3
    release.wait_until_ready()
    assert "listening" not in release.pods[0].output()

    with publishing("jobs", *LOGIN):
        for pod in range(3):
            quorate("cluster", "safe-to-stop", f"{NAME}-{pod}", "--wait", *LOGIN)
            release.pods[pod].stop(signal.SIGKILL)
            release.delete_claim(pod)
            release.start(pod)
            release.wait_until_ready()
    assert members(*LOGIN) == pods(3)


def test_scaling_restarts_no_pod_and_changes_the_members(release: Release) -> None:
    options = (*LOGIN, f"--tls-ca={release.secret('tls')}/ca.crt")
    release.apply(ADMIN, TLS, "replicaCount=5")
    assert members(*options) == pods(5)
    first = [release.pods[pod].pid for pod in range(3)]
    quorate("cluster", "transfer-leader", f"{NAME}-4", *options)
    with publishing("jobs", *options):
        release.apply(ADMIN, TLS)
        assert members(*options) == pods(3)
        for pod in (3, 4):
            release.delete_claim(pod)
        release.apply(ADMIN, TLS, "replicaCount=5")
    assert members(*options) == pods(5)
    assert first == [release.pods[pod].pid for pod in range(3)]

    # The job logs in with the secret. Without a valid login it stops only an upgrade that would delete pods.
    (release.secret("admin") / "password").write_text("stale")
    release.apply(ADMIN, TLS, "replicaCount=4")
    assert members(*options) == pods(4)
    (release.secret(f"{NAME}-cluster-secret") / "secret").unlink()
    with pytest.raises(HarnessError, match="cannot lower replicaCount"):
        release.apply(ADMIN, TLS)
    release.apply(ADMIN, TLS, "replicaCount=4")


def test_a_closed_single_node_gets_a_user_and_grows_to_three(release: Release) -> None:
    release.apply("replicaCount=1")
    with pytest.raises(HarnessError, match="LOGIN_REFUSED"):
        quorate("queue", "list", "--json")
    release.exec(0, "user", "add", "root", "--role=admin", "--new-password=s3cret")
    secret = release.secret(f"{NAME}-cluster-secret") / "secret"
    generated = secret.read_text()
    with publishing("jobs", *LOGIN):
        release.apply()
    assert members(*LOGIN) == pods(3)
    assert secret.read_text() == generated


def test_an_open_release_is_closed_only_on_purpose(release: Release) -> None:
    own = ("replicaCount=1", "clusterSecret.existingSecret=own")
    call([binary(), "secret", "new", release.secret("own") / "secret"])
    assert "kind: Secret" not in rendered(f"--set={own[1]}")
    release.apply(*own, OPEN)
    with pytest.raises(HarnessError, match="would lock them out"):
        release.apply(*own)
    quorate("queue", "list")
    release.apply(*own, "open=false")
    with pytest.raises(HarnessError, match="LOGIN_REFUSED"):
        quorate("queue", "list", "--json")
    release.apply(*own)


def test_tls_is_turned_on_in_two_upgrades(release: Release) -> None:
    release.apply(OPEN)
    with pytest.raises(HarnessError, match="two upgrades"):
        release.apply(OPEN, TLS)
    with publishing("plain"):
        release.apply(OPEN, TLS, "tls.allowPlaintext=true")
    with publishing("encrypted", f"--tls-ca={release.secret('tls')}/ca.crt"):
        release.apply(OPEN, TLS)
    with pytest.raises(HarnessError, match="needs TLS"):
        quorate("queue", "list")
    with pytest.raises(HarnessError, match="two upgrades"):
        release.apply(OPEN)
