//! The `quorate` binary: the command line and the allocator.

use std::process::ExitCode;

use quorate::metrics::allocator::CountingAllocator;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

fn main() -> ExitCode {
    quorate::cli::main()
}
