"""Where the harness reads and writes."""

from pathlib import Path

INTEROP = Path(__file__).resolve().parent.parent
ROOT = INTEROP.parent.parent
CACHE = ROOT / "target" / "interop"
