//! The `quorate` binary: the command line and the allocator.

use std::process::ExitCode;

/// Keys are small objects, so the allocator determines the memory per key: see `Cargo.toml`.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    quorate::cli::main()
}
