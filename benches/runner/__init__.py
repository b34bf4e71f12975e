"""The implementation of `benches/run`."""

import sys
from pathlib import Path

# For `launcher`.
sys.path.append(str(Path(__file__).resolve().parents[2] / "tests/support"))
