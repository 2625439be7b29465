//! Users: a permission ends on all members when its revocation is acknowledged (`docs/security.md`, "When a change
//! applies").
//!
//! An administrator creates a user, who connects to every machine and keeps sending commands. The administrator revokes
//! and grants the user's permissions, and finally deletes the user. A command that begins after a revocation was
//! acknowledged must fail, unless a grant was sent before its reply. Local reads get the documented time limit. After
//! the same time, the connections of a deleted user must be closed or unusable.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate::resp::Reply;
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::plan::chance::Chance;
use crate::record::coverage;
use crate::workloads::caller::Caller;
use crate::workloads::client::{Connection, of_error};

pub const NAME: &str = "no command runs after its permission was revoked";

const GRANT: &str = "on >secret ~guarded:* +@all";
const REVOCATIONS: &[&str] = &["resetkeys", "-incr -get -blpop"];
const LINEARIZABLE: &[&str] = &[
    "INCR guarded:count",
    "GET guarded:count",
    "MULTI; INCR guarded:count; EXEC",
    "BLPOP guarded:list 0.01",
    "EVAL return{redis.call('INCR',KEYS[1])} 1 guarded:count",
    "EVAL_RO return{redis.call('GET',KEYS[1])} 1 guarded:count",
];
const LOCAL: &[&str] = &["READONLY; GET guarded:count"];
const TIMEOUT: Duration = Duration::from_secs(6);

/// When the administrator got the acknowledgements.
#[derive(Default)]
struct User {
    name: String,
    /// Cleared before a grant is sent.
    revoked: Mutex<Option<Duration>>,
    deleted: Mutex<Option<Duration>>,
    /// Set before the deletion is sent.
    is_ending: Mutex<bool>,
    /// Wakes the user's connections, because members are most likely to lag right after a revocation.
    was_revoked: Notify,
}

pub async fn work(mut admin: Caller) {
    let mut count = 0;
    while admin.goes_on(100).await {
        count += 1;
        let user = Arc::new(User { name: format!("user{}.{count}", admin.number), ..User::default() });
        let grant = format!("ACL SETUSER {} {GRANT}", user.name);
        // A grant without an acknowledgement may run at any later time, so that user gets no further revocation.
        if !change(&mut admin, &grant).await {
            continue;
        }
        for machine in admin.run.machines() {
            let mut client = Caller::new(admin.number, admin.run.clone());
            client.chance = Chance::new(admin.chance.next());
            tokio::spawn(use_permissions(client, machine.number, user.clone()));
        }
        while admin.goes_on(600).await {
            let revoke = format!("ACL SETUSER {} {}", user.name, admin.chance.pick(REVOCATIONS));
            *user.revoked.lock() = insist(&mut admin, &revoke).await;
            user.was_revoked.notify_waiters();
            if !admin.goes_on(400).await || admin.chance.one_in(2) {
                break;
            }
            *user.revoked.lock() = None;
            if !change(&mut admin, &grant).await {
                break;
            }
        }
        *user.is_ending.lock() = true;
        *user.deleted.lock() = insist(&mut admin, &format!("ACL DELUSER {}", user.name)).await;
    }
}

/// Returns whether a change was acknowledged.
async fn change(admin: &mut Caller, text: &str) -> bool {
    admin.ask(text).await.is_some_and(|replies| replies[0].error().is_none())
}

/// Sends a change until it is acknowledged, and returns that time.
async fn insist(admin: &mut Caller, text: &str) -> Option<Duration> {
    while !change(admin, text).await {
        if !admin.goes_on(50).await {
            return None;
        }
    }
    Some(admin.run.trace.now())
}

/// Sends commands as the user, until the connection ends.
async fn use_permissions(mut client: Caller, machine: usize, user: Arc<User>) -> Option<()> {
    let run = client.run.clone();
    // By the slowest clock.
    let limit = Duration::from_millis(run.plan.longest_election_ms() * 9) * 20 / 19;
    let (commands, delay) = if client.chance.one_in(3) { (LOCAL, limit) } else { (LINEARIZABLE, Duration::ZERO) };
    client.connection = Connection::open(&client.run.plan, machine, TIMEOUT).await;
    client.send(&format!("AUTH {} secret", user.name), TIMEOUT).await?.pop().filter(|reply| reply.error().is_none())?;
    // A late grant creates another user of this name, which the deletion does not concern.
    if *user.is_ending.lock() {
        return None;
    }
    while !run.clients_stop() {
        let _ = timeout(client.chance.millis(1, 300), user.was_revoked.notified()).await;
        let (began, revoked) = (run.trace.now(), *user.revoked.lock());
        let is_gone = user.deleted.lock().is_some_and(|at| at + limit < began);
        let text = if is_gone { "PING" } else { *client.chance.pick(commands) };
        let reply = client.send(text, TIMEOUT).await?.pop()?;
        let is_forbidden = revoked.is_some_and(|at| at + delay <= began) && *user.revoked.lock() == revoked;
        // EXEC checks the queued commands again.
        let has_run = match &reply {
            Reply::Array(parts) => parts.iter().all(|part| part.error().is_none()),
            reply => reply.error().is_none(),
        };
        if has_run && is_forbidden || is_gone && reply.error().and_then(of_error).is_none() {
            let when = format!("at {began:?}; revoked at {revoked:?}, deleted at {:?}", user.deleted.lock());
            client.violation(NAME, &format!("machine {machine} returned {reply:?} to {text} of {} {when}", user.name));
            break;
        }
        if is_forbidden {
            run.cover(coverage::DENIED);
        }
    }
    None
}
