//! `quorate version`: describes this binary, and contacts no member.

use std::env::consts::{ARCH, OS};
use std::process::ExitCode;

use clap::Args;
use quorate_keyspace::LEVEL;
use serde_json::json;

use super::http;

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Print the version, the highest feature level and the platform of this binary
#[derive(Debug, Args)]
pub(super) struct Version {
    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl Version {
    pub(super) fn run(&self) -> ExitCode {
        if self.json {
            http::print_json(&json!({ "version": VERSION, "level": LEVEL, "os": OS, "arch": ARCH }));
        } else {
            println!("quorate {VERSION}");
            println!("highest feature level: {LEVEL}");
            println!("platform: {OS} {ARCH}");
        }
        ExitCode::SUCCESS
    }
}
