//! Authentication, TLS, encryption at rest, auditing and sandboxing.

mod audit;
mod auth;
mod certificate_expiry;
mod certificates;
pub mod encryption;
mod file_modes;
pub mod http_access;
#[cfg(target_os = "linux")]
mod seccomp;
mod tls;
