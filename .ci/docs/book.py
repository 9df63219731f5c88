"""Builds the book with mdbook, and checks the links of its HTML: book.py DIR

The pages are written to be read in the repository, so mdbook gets a copy. Each file or directory that a page
links to becomes a page too, which makes the book complete without the repository.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit

ROOT = Path(__file__).resolve().parents[2]
SUMMARY = ROOT / "docs/SUMMARY.md"
DECISIONS = ROOT / "docs/adr"
IMAGES = {".png", ".svg", ".jpg"}
# Code, or the target of a relative link without its anchor.
CODE_OR_LINK = re.compile(r"(`+).*?\1|(?<=\]\()(?!\w+:)(?P<target>[^)#\s]+)", re.DOTALL)


def main() -> None:
    output = Path(sys.argv[1]).resolve()
    with tempfile.TemporaryDirectory() as book:
        shutil.copy(Path(__file__).with_name("book.toml"), book)
        copy_pages(Path(book, "src"))
        command = ["mdbook", "build", book, "--dest-dir", str(output)]
        built = subprocess.run(command, env=os.environ | {"MDBOOK_LOG": "warn"}, stderr=subprocess.PIPE)
    # A warning means lost text, such as a <placeholder> that was read as a tag.
    if built.returncode or built.stderr:
        sys.exit(f"mdbook: {built.stderr.decode()}")
    if faults := broken_links(output):
        sys.exit("\n".join(faults))
    print(f"the book is at {output / 'index.html'}")


def copy_pages(source: Path) -> None:
    linked: list[Path] = []
    summary = relink(summary_with_decisions(), SUMMARY, source / "SUMMARY.md", source, linked)
    listed = set(linked)
    if missing := sorted(set(SUMMARY.parent.rglob("*.md")) - listed - {SUMMARY}):
        sys.exit("\n".join(f"add {page.relative_to(ROOT)} to docs/SUMMARY.md" for page in missing))

    for path in linked:  # It grows in the loop.
        copy = source / place(path)
        copy.parent.mkdir(parents=True, exist_ok=True)
        if path.suffix in IMAGES:
            shutil.copy(path, copy)
        else:
            copy.write_text(relink(as_page(path), path, copy, source, linked))

    summary += "- [Linked files]()\n"
    for path in sorted(set(linked) - listed):
        if path.suffix not in IMAGES:
            summary += f"  - [{path.relative_to(ROOT)}]({place(path)})\n"
    (source / "SUMMARY.md").write_text(summary)


def summary_with_decisions() -> str:
    """The decision records go below their index."""
    index = "(adr/README.md)\n"
    entries = ""
    for page in sorted(DECISIONS.glob("[0-9]*.md")):
        title = page.read_text().splitlines()[0].removeprefix("# ")
        entries += f"  - [{title}](adr/{page.name})\n"
    return SUMMARY.read_text().replace(index, index + entries)


def relink(text: str, page: Path, copy: Path, source: Path, linked: list[Path]) -> str:
    """Points the links of a page at the copies of their targets, and adds new targets to `linked`."""

    def replace(match: re.Match[str]) -> str:
        if not match["target"]:
            return match[0]
        target = (page.parent / unquote(match["target"])).resolve()
        if not target.exists() or not target.is_relative_to(ROOT):
            sys.exit(f"{page.relative_to(ROOT)} links to {match['target']}, which is not in the repository")
        if target not in linked:
            linked.append(target)
        return os.path.relpath(source / place(target), copy.parent)

    return CODE_OR_LINK.sub(replace, text)


def place(path: Path) -> Path:
    """The path of a file's copy. It has no leading dot, because web servers hide such directories."""
    name = str(path.relative_to(ROOT)).lstrip(".")
    return Path(name if path.suffix in {".md", *IMAGES} else f"source/{name}.md")


def as_page(path: Path) -> str:
    if path.suffix == ".md":
        return path.read_text()
    if path.is_dir():
        language, text = "text", subprocess.check_output(["git", "ls-files"], cwd=path, text=True)
    else:
        language, text = path.suffix.removeprefix("."), path.read_text()
    return f"# `{path.relative_to(ROOT)}`\n\n``````{language}\n{text.rstrip()}\n``````\n"


class Html(HTMLParser):
    """The anchors and the links of a page."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self.anchors: set[str] = set()
        self.links: set[str] = set()
        self.feed(path.read_text())

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.anchors.update(value for name, value in attrs if name == "id" and value)
        if tag != "base":
            self.links.update(value for name, value in attrs if name in ("href", "src") and value)


def broken_links(output: Path) -> list[str]:
    """Links to other sites are not followed."""
    pages = {path: Html(path) for path in sorted(output.rglob("*.html"))}
    faults = []
    for path, page in pages.items():
        for link in sorted(page.links):
            url = urlsplit(link)
            if url.scheme or url.netloc:
                continue
            target = (path.parent / unquote(url.path)).resolve() if url.path else path
            anchors = pages[target].anchors if target in pages else set()
            is_found = target.is_file() and target.is_relative_to(output)
            if not is_found or (url.fragment and unquote(url.fragment) not in anchors):
                faults.append(f"{path.relative_to(output)} links to {link}, which is not in the book")
    return faults


if __name__ == "__main__":
    main()
