"""The implementation of `tests/verify/run`. To add a suite, start in `catalog.py`."""
