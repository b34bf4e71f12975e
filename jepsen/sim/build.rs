//! Exports the libc overrides in `determinism`, so that libraries which resolve those symbols at
//! run time find them too.

fn main() {
    for symbol in ["getrandom", "clock_gettime", "getpid"] {
        println!("cargo::rustc-link-arg-bins=-Wl,--export-dynamic-symbol={symbol}");
    }
}
