//! What one member reports for the dashboard.

use quorate_common::metrics::slowlog::SlowEntry;
use quorate_shard::process::ProcessCx;
use serde_json::{Value, json};

const SLOW_COMMANDS: usize = 10;

/// The recent past of this process.
pub(crate) fn activity(process: &ProcessCx) -> Value {
    let (metrics, backups) = (&process.metrics, &process.metrics.backups);
    let slow = |entry: SlowEntry| {
        let words: Vec<_> = entry.args.iter().map(|word| String::from_utf8_lossy(word)).collect();
        json!({ "at_ms": entry.at_s * 1000, "took_us": entry.took_us, "command": words.join(" "), "client": entry.addr })
    };
    json!({
        "samples": metrics.history.samples(),
        "events": metrics.history.events(),
        "slow": metrics.slowlog.newest(SLOW_COMMANDS).into_iter().map(slow).collect::<Vec<_>>(),
        "clients": metrics.clients.get(),
        "backups": process.settings.backup_dir().map(|dir| json!({
            "dir": dir.to_string_lossy(),
            "last_ms": backups.last_s.get() * 1000,
            "last_bytes": backups.last_bytes.get(),
            "running": backups.running(),
            "failed": backups.last_failed(),
        })),
    })
}
