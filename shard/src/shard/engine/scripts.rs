//! The scripts that run on this member: SCRIPT KILL, their memory, and statistics about the commands that they call.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use quorate_common::acl::Denied;
use quorate_common::log_limit::shortened;
use quorate_keyspace::error::CmdError;
use quorate_keyspace::reply::Grant;
use quorate_keyspace::{DeniedCall, ScriptCalls, ScriptSwitch};
use tracing::Level;

use super::Engine;
use super::script_room::ScriptRoom;

/// The scripts that run on this member.
#[derive(Default)]
pub struct RunningScripts {
    /// Long reads, some of which are scripts.
    reads: Mutex<Vec<Weak<ScriptSwitch>>>,
    /// An entry that may run scripts is being applied.
    writes: AtomicBool,
}

impl RunningScripts {
    /// Returns a switch for reads whose scripts may take any memory.
    pub fn begin(&self) -> Arc<ScriptSwitch> {
        self.register(ScriptSwitch::default())
    }

    fn register(&self, switch: ScriptSwitch) -> Arc<ScriptSwitch> {
        let switch = Arc::new(switch);
        let mut reads = self.reads.lock();
        reads.retain(|read| read.strong_count() > 0);
        reads.push(Arc::downgrade(&switch));
        switch
    }

    /// Records that scripts may write, until the result is dropped.
    pub(super) fn write(&self) -> impl Drop {
        self.writes.store(true, Ordering::Relaxed);
        Writing(&self.writes)
    }

    /// Stops all scripts that only read.
    ///
    /// # Errors
    /// The reply if there is none. Writing scripts run on all members and cannot be stopped.
    pub fn kill(&self) -> Result<(), CmdError> {
        let reads = self.reads.lock();
        if reads.iter().filter_map(Weak::upgrade).filter(|switch| switch.stop()).count() > 0 {
            return Ok(());
        }
        Err(CmdError::fixed(if self.writes.load(Ordering::Relaxed) {
            "UNKILLABLE Sorry the script can write, so all members run it: it ends when it exceeds script-work-limit"
        } else {
            "NOTBUSY No scripts in execution right now."
        }))
    }
}

impl Engine {
    /// Returns the switch for a long read. It also stops a script for which the member has no memory.
    pub(in crate::shard) fn script_switch(&self) -> Arc<ScriptSwitch> {
        let room = ScriptRoom::new(self.metrics.local.headroom().clone());
        let env = self.env.clone();
        let grant = Grant::new(move |bytes| room.resize(bytes as u64, || env.resident_bytes()));

        self.scripts().register(ScriptSwitch::with_room(grant))
    }

    /// Counts a script or a command that has copied large values between shards.
    pub(crate) fn report_large_copy(&self, rule: Option<&str>) {
        self.metrics.cross_slot.count_large_copy(rule, self.env.wall_ms());
    }

    /// Counts the commands that a script has called, sends them to monitors, and logs the script's messages.
    pub(super) fn report_script(&self, script: &ScriptCalls) {
        self.metrics.count_script(script);
        if let Some(prefix) = script.undeclared_prefix() {
            self.metrics.cross_slot.count_script(prefix, self.env.wall_ms());
        }
        for (users, DeniedCall { user, reason, object }) in self.users.iter().cycle().zip(&script.denied) {
            // The connection is unknown here, and may be one of another member.
            let client = format!("id=0 cmd=eval user={}", String::from_utf8_lossy(user));
            users.denials.add(
                Denied { reason, context: "lua", object, user },
                client,
                self.env.wall_ms(),
                &self.metrics,
            );
        }
        for (level, text) in &script.messages {
            let text = shortened(text);
            // Messages below `loglevel` must not use up the limit.
            macro_rules! log {
                ($level:expr) => {
                    if tracing::enabled!($level) && self.metrics.script_lines.admits() {
                        tracing::event!($level, text, "message of a script");
                    }
                };
            }
            match level {
                0 => log!(Level::TRACE),
                1 => log!(Level::DEBUG),
                2 => log!(Level::INFO),
                _ => log!(Level::WARN),
            }
        }
        if let Some(hub) = self.hub.get().filter(|_| !script.shown.is_empty()) {
            let now_us = self.env.wall_us();
            script.shown.iter().for_each(|(db, args)| hub.show_command(now_us, *db, "lua", args));
        }
    }
}

struct Writing<'s>(&'s AtomicBool);

impl Drop for Writing<'_> {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Relaxed);
    }
}
