//! The `kelson` binary: the allocator and the commit hash, around the commands of `kelson-tools`.

#![deny(unsafe_code)]

mod allocator;
mod build_info;

use std::process::ExitCode;

use kelson_base::config::help;
use kelson_base::metrics;

#[global_allocator]
static ALLOCATOR: allocator::CountingAllocator = allocator::CountingAllocator;

fn main() -> ExitCode {
    metrics::set_allocated(allocator::allocated_bytes);
    help::set_commit(build_info::commit_hash());
    kelson_tools::run()
}
