"""Real identity providers on loopback: Debian's glewlwyd, and the API server of Kubernetes."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import requests

from . import fetch
from .process import HarnessError, Process, call, wait_for

GLEWLWYD_URL = "https://localhost:4593"
GLEWLWYD_ISSUER = f"{GLEWLWYD_URL}/api/oidc"
# glewlwyd takes only a URL as the audience of a token.
GLEWLWYD_AUDIENCE = "https://localhost/quorate"
GLEWLWYD_SCOPES = [f"mq.{permission}:*/*" for permission in ("configure", "read", "write")]
GLEWLWYD_MODULES = {
    "user": "user",
    "user_middleware": "user_middleware",
    "client": "client",
    "user_auth_scheme": "scheme",
    "plugin": "plugin",
}
# With the libraries that a build machine usually lacks.
GLEWLWYD_PACKAGES = (
    "glewlwyd glewlwyd-common libcbor0.8 libconfig9 libhoel1.4 libiddawc1.1 libjansson4 libmariadb3 "
    "libmicrohttpd12 liboath0 liborcania2.3 libpq5 librhonabwy1.1 libulfius2.7 libyder2.0"
)
KUBERNETES_ISSUER = "https://127.0.0.1:6443"
KUBERNETES_VERSION = "1.34"
PASSWORD = "test-password"


def install_glewlwyd() -> Path:
    packages = dict.fromkeys(GLEWLWYD_PACKAGES.split())
    return fetch.cached("glewlwyd-debian", lambda directory: fetch.debian_packages(packages, directory))


def install_kubernetes() -> Path:
    """It needs micromamba."""

    def create(directory: Path) -> None:
        options = ["--yes", "--quiet", "--channel=conda-forge", f"--prefix={directory / 'env'}"]
        call(["micromamba", "create", *options, f"kubernetes-server={KUBERNETES_VERSION}", "etcd"])

    return fetch.cached(f"kubernetes-{KUBERNETES_VERSION}", create) / "env"


def new_key(private: Path, *algorithm: str) -> Path:
    """Writes a private key, by default RSA, and returns the file of its public key."""
    call(["openssl", "genpkey", "-algorithm", *(algorithm or ["RSA"]), "-out", private])
    call(["openssl", "pkey", "-in", private, "-pubout", "-out", private.with_suffix(".pem")])
    return private.with_suffix(".pem")


class Api:
    """A provider's own interface, with a certificate for localhost."""

    def __init__(self, directory: Path, base: str) -> None:
        self.directory = directory
        self.ca_file = directory / "tls.pem"
        self._base = base
        names = "-addext subjectAltName=DNS:localhost,IP:127.0.0.1 -addext basicConstraints=CA:FALSE"
        request = (
            f"req -x509 -newkey rsa:2048 -nodes -keyout tls.key -out tls.pem -subj /CN=localhost {names}"
        )
        call(["openssl", *request.split()], cwd=directory)
        self.session = requests.Session()
        self.session.trust_env, self.session.verify = False, str(self.ca_file)

    def call(self, method: str, path: str, body: dict[str, Any] | None = None) -> requests.Response:
        response = self.session.request(method, self._base + path, json=body, timeout=60)
        if not response.ok:
            raise HarnessError(f"{method} {path} returned {response.status_code}: {response.text}")
        return response

    def wait_for(self, server: Process, method: str, path: str, body: dict[str, Any] | None = None) -> None:
        def is_served() -> bool:
            if server.status() is not None:
                raise HarnessError(f"the provider has exited:\n{server.output()[-2000:]}")
            with suppress(HarnessError, requests.ConnectionError):
                return self.call(method, path, body).ok
            return False

        wait_for("the provider", is_served)


class Glewlwyd(Api):
    """It has the confidential client `worker`, the public client `dashboard`, and the user `ann`."""

    def set_up(self, dashboard: str) -> None:
        for scope in GLEWLWYD_SCOPES:
            described = {"name": scope, "display_name": scope, "description": scope}
            self.call("POST", "/scope/", {**described, "password_required": True, "scheme": {}})
        self.call("POST", "/mod/plugin/", self._plugin_with_new_key())
        worker = {
            "client_id": "worker",
            "confidential": True,
            "client_secret": PASSWORD,
            "scope": GLEWLWYD_SCOPES,
        }
        methods = {
            "authorization_type": ["client_credentials"],
            "token_endpoint_auth_method": ["client_secret_basic"],
        }
        self.call("POST", "/client/", {**worker, **methods, "enabled": True})
        page = {"client_id": "dashboard", "redirect_uri": [dashboard], "authorization_type": ["code"]}
        self.call("POST", "/client/", {**page, "confidential": False, "enabled": True})
        scopes = ["openid", "g_profile", *GLEWLWYD_SCOPES]
        self.call(
            "POST", "/user/", {"username": "ann", "password": PASSWORD, "scope": scopes, "enabled": True}
        )

    def rotate_key(self) -> None:
        self.call("PUT", "/mod/plugin/oidc", self._plugin_with_new_key())
        self.call("PUT", "/mod/plugin/oidc/reset")

    def token(self) -> str:
        """Of the client `worker`."""
        form = {
            "grant_type": "client_credentials",
            "scope": " ".join(GLEWLWYD_SCOPES),
            "resource": GLEWLWYD_AUDIENCE,
        }
        response = self.session.post(f"{GLEWLWYD_ISSUER}/token", form, auth=("worker", PASSWORD), timeout=60)
        return str(response.json()["access_token"])

    def _plugin_with_new_key(self) -> dict[str, Any]:
        public = new_key(self.directory / "signing.key")
        parameters = {
            "iss": GLEWLWYD_ISSUER,
            "jwt-type": "rsa",
            "jwt-key-size": "256",
            "key": (self.directory / "signing.key").read_text(),
            "cert": public.read_text(),
            "resource-scope": {scope: [GLEWLWYD_AUDIENCE] for scope in GLEWLWYD_SCOPES},
            "resource-scope-and-client-property": False,
            **dict.fromkeys(("access-token-duration", "refresh-token-duration", "code-duration"), 3600),
            **dict.fromkeys(("jwks-show", "allow-non-oidc", "resource-allowed"), True),
            **dict.fromkeys(("pkce-allowed", "pkce-required-public-client"), True),
            **{f"auth-type-{kind}-enabled": True for kind in ("code", "client", "refresh", "id-token")},
        }
        return {"module": "oidc", "name": "oidc", "display_name": "oidc", "parameters": parameters}


@contextmanager
def running_glewlwyd(directory: Path, dashboard: str) -> Iterator[Glewlwyd]:
    """`dashboard` is the redirect URI of the public client."""
    root, provider = install_glewlwyd(), Glewlwyd(directory, f"{GLEWLWYD_URL}/api")
    schema = (root / "usr/share/dbconfig-common/data/glewlwyd/install/sqlite3").read_text()
    with closing(sqlite3.connect(directory / "database")) as database:
        database.executescript(f"PRAGMA synchronous=OFF; {schema}")
    settings = [
        f'port=4593; bind_address="127.0.0.1"; external_url="{GLEWLWYD_URL}"; api_prefix="api"',
        'login_url="login.html"; log_mode="console"; admin_scope="g_admin"; profile_scope="g_profile"',
        'hash_algorithm="SHA512"; database={ type="sqlite3"; path="database" }; use_secure_connection=true',
        'secure_connection_key_file="tls.key"; secure_connection_pem_file="tls.pem"',
    ]
    for name, folder in GLEWLWYD_MODULES.items():
        modules = root / "usr/lib/glewlwyd" / folder
        modules.mkdir(exist_ok=True)
        settings.append(f'{name}_module_path="{modules}"')
    (directory / "glewlwyd.conf").write_text("\n".join(settings) + "\n")
    env = {"LD_LIBRARY_PATH": ":".join(map(str, root.glob("usr/lib/*-linux-gnu")))}
    command = [str(root / "usr/bin/glewlwyd"), "--config-file=glewlwyd.conf"]
    with Process(command, directory / "glewlwyd.log", env, directory) as server:
        # The first user of a new database.
        provider.wait_for(server, "POST", "/auth/", {"username": "admin", "password": "password"})
        provider.set_up(dashboard)
        yield provider


class Kubernetes(Api):
    """An API server, which signs with a new key at each start."""

    @contextmanager
    def running(self) -> Iterator[None]:
        programs, key = install_kubernetes() / "bin", self.directory / "signing.key"
        (self.directory / "users.csv").write_text(f"{PASSWORD},admin,1,system:masters\n")
        self.session.headers["Authorization"] = f"Bearer {PASSWORD}"
        flags = {
            "etcd-servers": "http://127.0.0.1:2379",
            "bind-address": "127.0.0.1",
            "advertise-address": "127.0.0.1",
            "endpoint-reconciler-type": "none",
            "tls-cert-file": self.ca_file,
            "tls-private-key-file": "tls.key",
            "authorization-mode": "RBAC",
            "token-auth-file": "users.csv",
            "service-account-issuer": KUBERNETES_ISSUER,
            "service-account-key-file": new_key(key),
            "service-account-signing-key-file": key,
        }
        command = [str(programs / "kube-apiserver"), *(f"--{flag}={value}" for flag, value in flags.items())]
        etcd = [str(programs / "etcd"), "--data-dir=etcd", "--unsafe-no-fsync"]
        with (
            Process(etcd, self.directory / "etcd.log", cwd=self.directory),
            Process(command, self.directory / "kube-apiserver.log", cwd=self.directory) as server,
        ):
            self.wait_for(server, "GET", "/readyz")
            yield

    def token(self, account: str, *audiences: str) -> str:
        """Of a service account in the namespace `default`, as a kubelet would project it into a pod."""
        accounts = "/api/v1/namespaces/default/serviceaccounts"
        with suppress(HarnessError):
            self.call("POST", accounts, {"metadata": {"name": account}})
        issued = self.call("POST", f"{accounts}/{account}/token", {"spec": {"audiences": audiences}})
        return str(issued.json()["status"]["token"])
