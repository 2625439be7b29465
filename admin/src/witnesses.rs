//! Reports the logs that witnesses keep for copies that are behind.

use quorate_common::metrics::process::format_size;
use quorate_common::metrics::text::Page;
use quorate_raft::{GroupId, MemberId};
use quorate_shard::member::Member;
use serde::{Deserialize, Serialize};

use crate::inventory::open_tenants;
use crate::trouble_code::TroubleCode;

/// A kept log is a trouble above one of this many parts of its cap. A witness reports no smaller one for sure.
const EARLY_PARTS: u64 = 4;

/// The kept log of one witness replica, as its member reports it for the overview.
#[derive(Serialize, Deserialize)]
pub(crate) struct WitnessLog {
    pub(crate) tenant: String,
    pub(crate) shard: GroupId,
    member: MemberId,
    bytes: u64,
    cap_bytes: u64,
    /// The copies that lack it.
    awaited: Vec<MemberId>,
}

impl WitnessLog {
    /// The message names no size, so that `quorate status` needs one line for all shards that wait for a member.
    pub(crate) fn trouble(&self) -> Option<(TroubleCode, String)> {
        let Self { member, bytes, cap_bytes, .. } = *self;
        let cap = format_size(cap_bytes);
        let (code, state) = if bytes >= cap_bytes {
            (
                TroubleCode::WitnessFull,
                format!("writes fail, because the witness on member {member} keeps {cap} of log"),
            )
        } else if bytes > cap_bytes / EARLY_PARTS {
            (
                TroubleCode::WitnessLog,
                format!("the witness on member {member} keeps a growing log, and writes fail at {cap}"),
            )
        } else {
            return None;
        };

        let awaited = Vec::from_iter(self.awaited.iter().map(|id| format!("member {id}")));
        let advice = if awaited.is_empty() {
            "raise its witness-log-bytes".to_owned()
        } else {
            format!("start, replace or remove {}", awaited.join(" and "))
        };
        Some((code, format!("{state}: {advice}")))
    }
}

/// Those of all witness replicas on this member.
pub(crate) fn logs(member: &Member) -> Vec<WitnessLog> {
    let mut logs = Vec::new();
    for tenant in open_tenants(member) {
        for shard in tenant.shards() {
            logs.extend(shard.group().own_kept_log().map(|log| WitnessLog {
                tenant: tenant.name().to_owned(),
                shard: shard.id(),
                member: shard.group().member_id(),
                bytes: log.bytes,
                cap_bytes: log.cap_bytes,
                awaited: log.awaited,
            }));
        }
    }
    logs
}

pub(crate) fn metrics(page: &mut Page, member: &Member) {
    let logs = logs(member);
    let labels = |log: &WitnessLog| vec![("tenant", log.tenant.clone()), ("shard", log.shard.to_string())];

    page.gauges(
        "quorate_witness_log_bytes",
        "Log that this member's witness of a shard keeps for copies that lack it; 0 while that is small.",
        logs.iter().map(|log| (labels(log), log.bytes as f64)),
    );
    page.gauges(
        "quorate_witness_log_limit_bytes",
        "Size of that log at which the shard rejects writes: this member's `witness-log-bytes`.",
        logs.iter().map(|log| (labels(log), log.cap_bytes as f64)),
    );
}
