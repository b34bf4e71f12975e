//! With the `mutants` feature, writes a copy of this crate with the planted bugs.

#[cfg(feature = "mutants")]
#[path = "../../mutants/mod.rs"]
mod mutants;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    #[cfg(feature = "mutants")]
    mutants::write_patched_crate();
}
