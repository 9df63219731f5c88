"""Writes the tables of docs/settings.md from `quorate serve --help`: settings.py [--check] BINARY"""

import argparse
import difflib
import re
import subprocess
import sys
import tomllib
from dataclasses import dataclass
from pathlib import Path

PAGE = Path(__file__).resolve().parents[2] / "docs/settings.md"
MARK = "<!-- `just settings` generates the rest of this page from `quorate serve --help`. -->\n"
# Each section begins at this setting, in the order of the help.
SECTIONS = {
    "name": "Identity and data",
    "bind": "Listeners",
    "tls-cert": "TLS and proxies",
    "advertise-host": "Advertised addresses",
    "peers": "Startup",
    "heartbeat": "Elections and versions",
    "snapshot-log-bytes": "Raft log and journal",
    "disk-free-min": "Resources and logging",
}


@dataclass
class Option:
    key: str
    flag: str
    variable: str | None
    default: str | None
    meaning: str

    @property
    def is_setting(self) -> bool:
        return self.variable is not None and self.key != "config"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="change nothing, and fail if the page is stale")
    parser.add_argument("binary", type=Path)
    arguments = parser.parse_args()

    blocks = re.split(r"^ {2,6}(?=-)", serve(arguments.binary, "--help"), flags=re.MULTILINE)
    options = [parse(block) for block in blocks if block.startswith("--")]
    check_defaults(arguments.binary, options)
    old = PAGE.read_text()
    new = old.partition(MARK)[0] + MARK + tables(options)
    if not arguments.check:
        PAGE.write_text(new)
    elif new != old:
        sys.stderr.writelines(difflib.unified_diff(old.splitlines(True), new.splitlines(True), n=0))
        sys.exit("docs/settings.md does not match `quorate serve --help`: run 'just settings'")


def serve(binary: Path, *flags: str) -> str:
    """The environment is empty, because variables change the output."""
    return subprocess.check_output([binary.resolve(), "serve", *flags], env={}, encoding="utf-8")


def parse(block: str) -> Option:
    flag, _, rest = block.partition("\n")
    text = " ".join(rest.strip().split("\n\n")[0].split())
    meaning, _, default = re.sub(r" \[(env|possible values): .*", "", text).partition(" [default: ")
    meaning += "."
    for value, description in re.findall(r"^ +- (\S+): +(.*)", rest, re.MULTILINE):
        meaning += f" `{value}`: {description}."
    variable = re.search(r"\[env: (\w+)", rest)
    key = re.split(r"[ \[]", flag)[0].removeprefix("--")
    return Option(key, flag, variable[1] if variable else None, default.removesuffix("]") or None, meaning)


def check_defaults(binary: Path, options: list[Option]) -> None:
    """The help's defaults are comments, so each that is a single value is compared with `--print-config`."""
    actual = tomllib.loads(serve(binary, "--print-config"))
    flags = [
        f"--{it.key}={it.default}"
        for it in options
        if it.key in actual and it.default and " " not in it.default
    ]
    stated = tomllib.loads(serve(binary, "--print-config", *flags))
    for key, value in actual.items():
        if stated[key] != value:
            sys.exit(f"the help of --{key} names the default {stated[key]}, but it is {value}")


def tables(options: list[Option]) -> str:
    settings = [it for it in options if it.is_setting]
    if missing := SECTIONS.keys() - {it.key for it in settings}:
        sys.exit(f"the help has no setting {', '.join(sorted(missing))}: correct SECTIONS in {__file__}")
    text = ""
    for it in settings:
        if it.key in SECTIONS:
            text += f"\n## {SECTIONS[it.key]}\n\n"
            text += "| key, flag and variable | default | meaning |\n| --- | --- | --- |\n"
        text += row(f"`{it.key}`<br>`{it.flag}`<br>`{it.variable}`", it.default or "none", it.meaning)
    text += "\n## Options without a key\n\n| flag | variable | meaning |\n| --- | --- | --- |\n"
    for it in options:
        if not it.is_setting:
            text += row(f"`{it.flag}`", f"`{it.variable}`" if it.variable else "none", it.meaning)
    return text


def row(*cells: str) -> str:
    text = " | ".join(cell.replace("|", r"\|") for cell in cells)
    return "| " + re.sub(r"\bdocs/([\w-]+\.md)", r"[\1](\1)", text) + " |\n"


if __name__ == "__main__":
    main()
