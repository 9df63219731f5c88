# shellcheck shell=bash
# Sourced by `run` and `lint`: a virtual environment under target/interop, first on PATH.

interop=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
cache=$(cd "$interop/../.." && pwd)/target/interop

install_requirements() { # file in tests/interop
    mkdir -p "$cache"
    (
        flock 9
        cmp -s "$interop/$1" "$cache/venv/$1" && exit
        echo "installing $1"
        [ -x "$cache/venv/bin/pip" ] || python3 -m venv "$cache/venv"
        "$cache/venv/bin/pip" install --quiet --requirement "$interop/$1"
        cp "$interop/$1" "$cache/venv/$1"
    ) 9>"$cache/venv.lock"
}

install_requirements requirements.txt
export PATH=$cache/venv/bin:$PATH PYTHONPATH=$interop PYTHONPYCACHEPREFIX=$cache/pycache
# With a cache prefix that stays empty, every Python process would compile the standard library again.
unset PYTHONDONTWRITEBYTECODE
