//! A *part* is the unit that one shard runs when a transaction across shards commits. This file tells the kinds of
//! parts apart, and has the types that the files of `transactions.rs` share.

use crate::base::error::Corrupt;
use crate::base::reply::ReplyBuf;
use crate::commands;
use crate::entry::{Commands, Unit};
use crate::keyspace::units::Sender;
use crate::sites;
use crate::spec::Handler;
use crate::state::link::LinkStep;
use crate::state::shards::locks::{ShardLock, TransactionId};
use crate::steps::Step;

/// What a shard is to a transaction that commits.
#[derive(Clone, Copy)]
pub(super) enum Role<'a> {
    /// It decides the transaction. `values` has the bytes that each shard has returned with its lock.
    Coordinator { values: &'a [&'a [u8]] },
    /// It follows the coordinator's decision.
    Participant,
}

/// A transaction that this shard is committing.
#[derive(Clone, Copy)]
pub(super) struct Commit<'a> {
    pub(super) id: TransactionId,
    pub(super) lock: &'a ShardLock<'a>,
    pub(super) role: Role<'a>,
    pub(super) sender: Sender,
    /// The part has kept all limits in a trial (`promises.rs`).
    pub(super) was_tried: bool,
}

/// How a shard carries out its part.
#[derive(Clone, Copy)]
pub(super) enum Execution<'a> {
    /// It runs the part on its own keys, as every other shard does.
    OnOwnKeys,
    /// It runs all commands of the transaction, with copies of the other shards' values.
    OnCopies { values: &'a [&'a [u8]] },
    /// It runs no commands, and stores what the coordinator has made of its keys.
    Install,
}

impl<'a> Commit<'a> {
    pub(super) fn execution(&self) -> Execution<'a> {
        if !self.lock.gathers {
            return Execution::OnOwnKeys;
        }
        match self.role {
            Role::Coordinator { values } => Execution::OnCopies { values },
            Role::Participant => Execution::Install,
        }
    }
}

/// The commands of one client in a lock. Only a batch has several such units.
pub(super) struct ClientUnit<'a> {
    pub(super) commands: Commands<'a>,
    pub(super) sender: Sender,
}

/// An empty buffer for a reply that becomes a piece of the reply in `out`.
pub(super) fn inner_reply(out: &ReplyBuf) -> ReplyBuf {
    if out.is_muted() { ReplyBuf::muted() } else { ReplyBuf::new(out.proto()) }
}

/// Whether a lock is a *freeze*: it only keeps the whole shard as it is, for a backup.
pub(super) fn is_freeze(lock: &ShardLock<'_>) -> bool {
    lock.slots.is_none() && !lock.is_batch && matches!(Unit::read(lock.part), Ok(Unit::Ping))
}

/// The new colocation rules, if the part changes them.
pub(super) fn rules_of<'p>(part: &'p Unit<'_>) -> Option<&'p [String]> {
    let Unit::Step(step) = part else { return None };
    if let Step::Colocate(rules) = &**step { Some(rules) } else { None }
}

/// Whether the part ends a link's *load*, and so makes the imported keys visible.
pub(super) fn commits_load(part: &Unit<'_>) -> bool {
    matches!(part, Unit::Link { step: LinkStep::Commit(_), .. })
}

/// Whether the lock of this part checks the shard's keys, and relies on the result until the commit.
pub(super) fn is_checked_against_keys(part: &Unit<'_>) -> bool {
    match part {
        // The lock compares the revisions of watched keys.
        Unit::Commands(commands) => commands.watches() > 0,
        // A site that joins others must stay empty.
        Unit::Site(step) => matches!(&**step, sites::Step::Begin { list, .. } if list.len() > 1),
        // The keys that leave under new rules are copied before the commit.
        _ => rules_of(part).is_some(),
    }
}

/// Whether any command of the part is a script. `args` is only a buffer.
pub(super) fn runs_script<'e>(part: &Unit<'e>, args: &mut Vec<&'e [u8]>) -> Result<bool, Corrupt> {
    let Unit::Commands(commands) = part else { return Ok(false) };

    let mut remaining = commands.clone();
    while remaining.next_command(args)?.is_some() {
        if commands::lookup_full(args).is_ok_and(|(command, _)| matches!(command.handler, Handler::Script(_))) {
            return Ok(true);
        }
    }
    Ok(false)
}
