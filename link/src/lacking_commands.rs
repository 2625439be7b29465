//! Warns about the write commands that a source runs and that Quorate lacks. A link stops when it meets one.
//!
//! The source's statistics name the commands that have run, and its `COMMAND INFO` says which of them write. The link's
//! user may be denied both, so no failure here keeps the link from starting.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use quorate_keyspace::keyspace::link::knows_command;
use tokio::time::timeout;

use crate::address::Credentials;
use crate::connection::{Connection, GREETING_TIMEOUT, Reply};
use crate::description::SourceShard;
use crate::error::{Result, shown};

/// The most commands that the link asks one node about.
const MOST_COMMANDS: usize = 1024;

/// What the source has said about a command. Of two answers, the greater one counts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Effect {
    Unknown,
    Reads,
    Writes,
}

/// A command that Quorate lacks, as one node has run it.
struct Lacking {
    name: String,
    calls: u64,
    effect: Effect,
}

/// Returns a warning for each write command of these shards that Quorate lacks, and one for all commands whose effect
/// is unknown.
pub(crate) async fn warn_of_lacking_commands(shards: &[SourceShard], credentials: &Credentials) -> Vec<String> {
    let mut surveys = Vec::new();
    for shard in shards {
        surveys.push(timeout(GREETING_TIMEOUT, survey(shard.address(), credentials)));
    }

    let mut by_name = BTreeMap::new();
    for Lacking { name, calls, effect } in join_all(surveys).await.into_iter().flatten().flatten().flatten() {
        let (all_calls, known_effect) = by_name.entry(name).or_insert((0_u64, effect));
        *all_calls = all_calls.saturating_add(calls);
        *known_effect = effect.max(*known_effect);
    }

    let mut warnings = Vec::new();
    let mut unknown = Vec::new();
    for (name, (calls, effect)) in by_name {
        let name = shown(name.to_uppercase().replace('|', " ").as_bytes());
        match effect {
            Effect::Writes => warnings.push(format!(
                "the source has run {name} (calls: {calls}), which Quorate lacks. The link stops when it meets that command: \
                 stop using it before you move"
            )),
            Effect::Unknown => unknown.push(name),
            Effect::Reads => {}
        }
    }

    if !unknown.is_empty() {
        warnings.push(format!(
            "the source has run commands that Quorate lacks: {}. The link stops at those that write; to learn which do, it \
             needs +command|info",
            unknown.join(", ")
        ));
    }
    warnings
}

/// Asks one node for the commands that it has run and that Quorate lacks.
async fn survey(address: &str, credentials: &Credentials) -> Result<Vec<Lacking>> {
    let mut connection = Connection::open(address, credentials).await?;
    let statistics = connection.section("commandstats").await?;

    let names = statistics.fields.keys().filter_map(|field| field.strip_prefix("cmdstat_"));
    let names: Vec<&str> =
        names.filter(|name| statistics.calls(name) > 0 && !knows_command(name)).take(MOST_COMMANDS).collect();
    if names.is_empty() {
        return Ok(Vec::new());
    }

    let request = [&["COMMAND", "INFO"][..], &names].concat();
    let descriptions = connection.ask(&request).await.unwrap_or(Reply::Null);
    let lacking = |(at, name): (usize, &&str)| Lacking {
        name: name.to_lowercase(),
        calls: statistics.calls(name),
        effect: descriptions.items().get(at).map_or(Effect::Unknown, effect_in),
    };
    Ok(names.iter().enumerate().map(lacking).collect())
}

/// Reads the flags in one item of the reply to `COMMAND INFO`.
fn effect_in(description: &Reply) -> Effect {
    match description.items() {
        [_, _, flags, ..] if flags.items().iter().any(|flag| flag.text() == "write") => Effect::Writes,
        [_, _, _, ..] => Effect::Reads,
        _ => Effect::Unknown,
    }
}
