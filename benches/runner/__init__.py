"""The implementation of `benches/run`."""
