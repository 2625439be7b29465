//! Decodes log entries for the oracle in `queues.rs`.

use quorate_keyspace::inspect::{self, CommandFacts, UnitFacts};

use super::queues::Log;

/// All keys of queues begin with this text.
pub const PREFIX: &str = "queue:";

/// Notes the commands on queues in an entry that was applied for the first time.
pub fn read_entry(log: &mut Log, time: u64, entry: &[u8]) {
    let Ok(facts) = inspect::read_entry(entry) else { return };
    let on_queues = |(_, args): &CommandFacts| args.iter().any(|arg| arg.starts_with(PREFIX.as_bytes()));
    for unit in facts.units {
        let (owner, commands) = match unit {
            UnitFacts::Commands { commands, .. } => (None, commands),
            UnitFacts::Call(owner, _, command) => (Some(owner), vec![command]),
            UnitFacts::OpenEpoch(..) => {
                log.returned(time);
                continue;
            }
            UnitFacts::CloseEpoch(owner, _) => {
                log.returned(time);
                log.closed(owner);
                continue;
            }
            UnitFacts::Suspend(owner, true) => {
                log.closed(owner);
                continue;
            }
            UnitFacts::Step(words) if words.contains("release") => {
                log.moved();
                continue;
            }
            _ => continue,
        };
        for (_, args) in commands.into_iter().filter(on_queues) {
            log.command(time, owner, args.iter().map(|arg| String::from_utf8_lossy(arg).into_owned()).collect());
        }
    }
}
