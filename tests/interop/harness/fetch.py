"""Downloads pinned packages into the cache, with pip, cargo and apt."""

import fcntl
import functools
import hashlib
import os
import platform
import shutil
import sys
from collections.abc import Callable, Mapping
from pathlib import Path

from .paths import CACHE
from .process import HarnessError, call


def cached(name: str, build: Callable[[Path], None]) -> Path:
    """The cache directory `name`, which `build` fills once. The name must contain the version."""
    directory = CACHE / "suites" / name
    directory.parent.mkdir(parents=True, exist_ok=True)
    with (directory.parent / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        complete = directory / ".complete"
        if not complete.exists():
            print(f"preparing {name}")
            shutil.rmtree(directory, ignore_errors=True)
            directory.mkdir()
            build(directory)
            complete.touch()
    return directory


def require(program: str, package: str) -> None:
    """Installs a Debian package unless its program is on PATH."""
    if shutil.which(program) is None:
        print(f"installing {package}")
        _update_package_lists()
        install = ["apt-get", "install", "-y", "-qq", "--no-install-recommends", package]
        call(install, env={"DEBIAN_FRONTEND": "noninteractive"})


def python_source(package: str, version: str, sha256: str, into: Path) -> None:
    """Unpacks a source distribution. Most wheels contain no tests."""
    download = [sys.executable, "-m", "pip", "download", "--quiet", "--no-deps"]
    call([*download, "--no-binary", package, f"{package}=={version}"], cwd=into)
    _unpack(into / f"{package}-{version}.tar.gz", sha256)


def python_wheels(*requirements: str) -> Path:
    """A directory with these packages, whose other dependencies are in requirements.txt."""

    def install(directory: Path) -> None:
        options = ["--quiet", "--no-deps", "--no-compile", f"--target={directory}"]
        call([sys.executable, "-m", "pip", "install", *options, *requirements])

    return cached(requirements[0].replace("==", "-"), install)


def rust_source(crate: str, version: str, sha256: str, into: Path) -> None:
    """Unpacks a crate, which `cargo info` downloads, into a new directory."""
    into.mkdir()
    call(["cargo", "info", f"{crate}@{version}"], cwd=Path("/"))
    home = Path(os.environ.get("CARGO_HOME", Path.home() / ".cargo"))
    archive = next(home.glob(f"registry/cache/*/{crate}-{version}.crate"))
    _unpack(Path(shutil.copy(archive, into)), sha256)


def debian_packages(versions: Mapping[str, str | None], into: Path) -> None:
    """Unpacks binary packages without installing them. None is the version that apt would install."""
    _update_package_lists()
    names = [f"{name}={version}" if version else name for name, version in versions.items()]
    call(["apt-get", "download", *names], cwd=into)
    for package in into.glob("*.deb"):
        call(["dpkg", "--extract", package, into])


def debian_source(package: str, version: str, sha256: str, into: Path) -> None:
    """Unpacks the upstream archive of a source package. The system's apt sources stay as they are."""
    _update_package_lists()
    release = platform.freedesktop_os_release()["VERSION_CODENAME"]
    mirrors = call(["apt-get", "indextargets", "--format", "$(REPO_URI)", f"Codename: {release}"]).split()
    if not mirrors:
        raise HarnessError(f"apt has no mirror of {release} to fetch the source of {package} from")
    state = into / "apt"
    (state / "lists" / "partial").mkdir(parents=True)
    keyring = "/usr/share/keyrings/debian-archive-keyring.gpg"
    (state / "sources.list").write_text(f"deb-src [signed-by={keyring}] {mirrors[0]} {release} main\n")
    apt = [
        "apt-get",
        f"-oDir::Etc::sourcelist={state}/sources.list",
        "-oDir::Etc::sourceparts=-",
        f"-oDir::State::lists={state}/lists",
        f"-oDir::Cache={state}",
    ]
    call([*apt, "update"])
    archive = into / f"{package}_{version.rpartition('-')[0]}.orig.tar.gz"
    try:
        call([*apt, "source", "--download-only", "--tar-only", f"{package}={version}"], cwd=into)
    except HarnessError:
        # Some mirrors lack the package's other archives, which are not needed.
        if not archive.exists():
            raise
    shutil.rmtree(state)
    _unpack(archive, sha256)


@functools.cache
def _update_package_lists() -> None:
    call(["apt-get", "update", "-qq"])


def _unpack(archive: Path, sha256: str) -> None:
    found = hashlib.sha256(archive.read_bytes()).hexdigest()
    if found != sha256:
        raise HarnessError(f"{archive.name} has SHA-256 {found}, not {sha256}")
    call(["tar", "--extract", "--no-same-owner", "--strip-components=1", "-f", archive], cwd=archive.parent)
