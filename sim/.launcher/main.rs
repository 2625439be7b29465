//! Starts the simulator. Without `--cfg madsim`, it first builds itself again with that flag.

use std::process::ExitCode;

#[cfg(madsim)]
fn main() -> ExitCode {
    quorate_simulator::main()
}

/// Builds the simulator with `--cfg madsim` in its own target directory, and runs it.
#[cfg(not(madsim))]
fn main() -> ExitCode {
    use std::process::Command;
    let root = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
    let flags = std::env::var("RUSTFLAGS").unwrap_or_default();
    let target = std::env::var("QUORATE_SIM_TARGET").unwrap_or_else(|_| format!("{root}/target/sim"));
    let status = Command::new(std::env::var("CARGO").unwrap_or_else(|_| "cargo".into()))
        .args(["run", "--quiet", "--profile", "sim", "-p", "quorate-sim", "--"])
        .args(std::env::args_os().skip(1))
        .current_dir(root)
        .env("RUSTFLAGS", format!("{flags} --cfg madsim"))
        .env("CARGO_TARGET_DIR", target)
        .status();
    match status {
        Ok(status) => ExitCode::from(status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(1)),
        Err(error) => {
            eprintln!("cannot start cargo to build the simulator: {error}");
            ExitCode::FAILURE
        }
    }
}
