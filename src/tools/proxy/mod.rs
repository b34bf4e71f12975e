//! The parts that `gateway`, `grpc-proxy` and `migrate --listen-addr` share: the command line, the
//! listener for clients, and the forwarding of their calls to a healthy member.

pub mod advertise;
pub mod command_line;
pub mod listener;
pub mod member;
pub mod upstream;
