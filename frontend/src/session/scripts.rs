//! Scripts that write nothing run as reads, without the log.
//!
//! A script may write unless the call or the script declares that it does not. So each script first runs as a read.
//! When it calls a write, it stops before anything has changed, and runs again through the log. From then on, it runs
//! through the log at once.

use quorate_common::config::ReadMode;
use quorate_common::hub::Take;
use quorate_keyspace::error::CmdError;
use quorate_keyspace::spec::Group;
use quorate_keyspace::{NEEDS_LOG, View, WRITES, encode_script_unit};
use quorate_shard::shard::executor::{Executor, Unit};

use super::Session;
use super::reservations::ReadOutcome;
use crate::dispatch::{Admitted, Call, Class, Permit, slices};

/// Whether a call is a subcommand of SCRIPT or FUNCTION. A follower applies their changes before it replies, because
/// sessions look up scripts and their flags in the member's own state.
pub(super) fn manages_scripts(call: &Call<'_>) -> bool {
    call.entry.meta.group == Group::Scripting && !call.entry.runs_script
}

/// See [`View::uncached_script`].
fn uncached_script<'a>(shard: &Executor, call: Permit<'_>, args: &[&'a [u8]]) -> Option<&'a [u8]> {
    /// Hashing a longer source would hold the keyspace's lock for too long.
    const LONG_SOURCE: usize = 64 << 10;
    let look = |view: &View| view.uncached_script(call.keyspace(), args);
    if args[1].len() > LONG_SOURCE { look(&shard.engine().known(View::clone)) } else { shard.engine().known(look) }
}

impl Session {
    /// Whether a call runs a script that is to be tried as a read. Such a call runs alone. When memory is exhausted,
    /// this also applies to known writers, because a read rejects the commands that need memory.
    pub(super) fn may_only_read(&self, call: &Call<'_>) -> bool {
        let may_write = || call.entry.class != Class::Read && self.shared.writing_scripts.contains(&call.request[1]);
        call.entry.runs_script && (!may_write() || self.memory_is_used_up())
    }

    /// Runs a script as a read. Returns false, without a reply, if it has to run through the log.
    pub(super) async fn script_as_read(&mut self, call: Admitted<'_>) -> bool {
        if self.tracks_scripts() {
            return false;
        }

        let (mark, start) = loop {
            let mark = self.out.mark();
            let start = self.out.bytes().len();
            match self.reads(call).await {
                Ok(ReadOutcome::Answered(_)) => break (mark, start),
                Ok(ReadOutcome::Dropped(shortage)) => {
                    if let Err(error) = Box::pin(self.await_reply_room(shortage)).await {
                        self.out.fail(&error);
                        return true;
                    }
                }
                Err(error) => {
                    self.fail(error, 1).await;
                    return true;
                }
            }
        };

        let reply = self.out.bytes().get(start..).unwrap_or_default();
        let writes = reply == WRITES;
        let needs_log = reply == NEEDS_LOG;
        if writes {
            self.shared.writing_scripts.add(&call.first().request[1]);
        }
        if writes || needs_log {
            self.out.truncate(mark);
            return false;
        }

        let may_be_refused = CmdError::is_in(reply) && self.memory_is_used_up();
        if may_be_refused && let Some(named) = self.name_limit(reply) {
            self.out.truncate(mark);
            self.out.raw(&named);
        }

        self.cache_script(call.first()).await;
        true
    }

    /// Caches the scripts that are new to this member in all shards, so that EVALSHA finds them for any key.
    pub(super) async fn spread_scripts<'c>(&mut self, calls: impl Iterator<Item = Permit<'c>>) {
        for call in calls.filter(|call| call.entry.runs_script).collect::<Vec<_>>() {
            let (Some(routes), args) = (self.route.routes.clone(), slices(call.request)) else { return };
            let uncached = || uncached_script(routes.primary(), call, &args);
            let Some(source) = uncached().filter(|_| self.read_mode() != ReadMode::Local) else { continue };

            let notices = self.may_notify(Take::Nothing);
            self.socket.meanwhile(notices, routes.cache_script(source, || uncached().is_none())).await;
        }
    }

    /// Adds the script of an EVAL or EVAL_RO to the cache after it has run as a read.
    async fn cache_script(&mut self, call: Permit<'_>) {
        // A local read must not wait for a group that may be out of reach.
        if self.read_mode() == ReadMode::Local && call.entry.class == Class::Read {
            return;
        }
        let group = self.route.group(&self.shared);
        let args = slices(call.request);
        let source = uncached_script(group, call, &args);
        if let Some(source) = source {
            // If it fails, EVALSHA returns NOSCRIPT, and clients then send EVAL again.
            let notices = self.may_notify(Take::Nothing);
            let unit = Unit::of_member(encode_script_unit(source));
            let _ = self.socket.meanwhile(notices, group.commit(unit)).await;
            self.state.written = group.acknowledged();
            self.state.see_writes(group).await;
        }
    }
}
