//! Stands in for the crate of this name, by `[patch]` in kelson's `Cargo.toml`. openraft's `display-more` asks for it and uses
//! nothing of it; the real one compiles all time zones of the world, by way of nine other crates.
