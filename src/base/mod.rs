//! Foundations with no knowledge of the store: the clock, thread pools, memory budgets, DNS,
//! OS-specific calls, request batching and the mutants that the test harness injects.

pub mod backoff;
pub mod blocking;
pub mod charge;
pub mod chunk_reader;
pub mod clock;
pub mod dns;
pub mod escape;
pub mod file_reads;
pub mod host_lookup;
pub mod log_backlog;
pub mod member_scope;
pub mod memory_budget;
pub mod mutants;
pub mod os;
pub mod pending_io;
pub mod printable;
mod read_queue;
pub mod rounds;
pub mod shell;
pub mod small_file;
pub mod startup_files;
pub mod task;
pub mod tunable;
