//! MIGRATE: moves keys to another server.
//!
//! Unlike Redis, Quorate serves other clients meanwhile. It reads the keys, sends them, and removes them with one log
//! entry. That entry checks each key's revision, as EXEC does for watched keys, to make sure that the key has not
//! changed since it was sent. So either all keys are removed, or none.
//!
//! Invariant: a key is removed only after the target has replied `+OK` for it. If anything fails before that, the key
//! stays here; it may then exist on both servers, but never on none.
//!
//! MIGRATE runs in the session's task, on the member that the client is connected to. That member asks the leader for
//! the keys and for their removal, and holds no lock while it sends. It keeps one piece in memory: 1 MB of keys, or a
//! part of a longer value. Only a member without a current replica gets such a value whole, within
//! `reply-memory-limit`.

mod plan;
mod target;

use std::iter::empty;
use std::sync::Arc;

use bytes::Bytes;
use quorate_common::config::ReadMode;
use quorate_common::tls::{self, Tls};
use quorate_keyspace::Admission;
use quorate_keyspace::entry::{UnitHead, UnitKind, Watch, encode_admitted_unit};
use quorate_keyspace::error::CmdError;
use quorate_keyspace::reply::{Proto, ReplyBuf};
use quorate_keyspace::watches::NEEDS_MARK;
use quorate_raft::Stream;
use quorate_shard::member::Descriptor;
use quorate_shard::shard::executor::{ExecError, Executor, Unit};
use quorate_shard::tenant::export::OutgoingKey;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::Instant;

pub use plan::{Plan, find_keys, redact};
use target::{Answer, Target, TargetError};

/// Maximum number of keys per piece: their replies must fit into the socket buffers while nothing reads them.
const PIECE_KEYS: usize = 512;
/// Number of attempts to remove the keys. After a failed one, keys that have expired meanwhile are left out.
const REMOVALS: usize = 3;

/// A successful result of MIGRATE.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The target has the keys.
    Moved,
    /// None of the keys exists.
    NoKey,
}

/// A key that the target has accepted.
struct SentKey {
    watch: Watch,
    ends: Option<Instant>,
}

/// A MIGRATE in progress.
pub struct Migration<'a> {
    executor: &'a Executor,
    tls: Option<&'a Arc<dyn Tls>>,
    db: u16,
    plan: &'a Plan,
    admission: Admission<'a>,
    /// Decides whether the connection to the target may keep its descriptor.
    may_keep: &'a (dyn Fn(Descriptor) -> bool + Sync),
    pieces: usize,
    found: bool,
    taken: Vec<SentKey>,
    /// The target's first error for a key.
    refused: Option<CmdError>,
    /// Why the remaining keys were not sent.
    broken: Option<CmdError>,
}

impl<'a> Migration<'a> {
    /// Creates a migration of keys in database `db`. `tls` encrypts the connection to the target, if it is to be.
    pub fn new(executor: &'a Executor, tls: Option<&'a Arc<dyn Tls>>, db: u16, plan: &'a Plan) -> Self {
        let (admission, may_keep, taken) = (Admission::DEFAULT, &|_| true, Vec::new());
        Self {
            executor,
            tls,
            db,
            plan,
            admission,
            may_keep,
            pieces: 0,
            found: false,
            taken,
            refused: None,
            broken: None,
        }
    }

    /// Names the client's user: no key is removed once that has changed.
    #[must_use]
    pub fn admitted(self, admission: Admission<'a>) -> Self {
        Self { admission, ..self }
    }

    /// Makes it fail if the member cannot spare a file descriptor.
    pub(crate) fn keeping(self, may_keep: &'a (dyn Fn(Descriptor) -> bool + Sync)) -> Self {
        Self { may_keep, ..self }
    }

    /// Sends the keys without changing them on this server. [`Self::finish`] completes the command.
    pub async fn send(&mut self) {
        let mut target = None;
        let mut rest = &self.plan.keys[..];
        while !rest.is_empty() && self.broken.is_none() {
            let keys = &rest[..rest.len().min(PIECE_KEYS)];
            match OutgoingKey::read(self.executor, self.db, keys).await {
                Ok(found) => {
                    rest = rest.get(found.len()..).unwrap_or_default();
                    let found: Vec<_> = keys.iter().zip(found).filter_map(|(key, at)| Some((key, at?))).collect();
                    if !found.is_empty() {
                        self.send_piece(&mut target, &found).await;
                    }
                }
                Err(error) => self.broken = Some(self.unread(&error)),
            }
        }
    }

    async fn send_piece(&mut self, target: &mut Option<Target<Stream>>, keys: &[(&Bytes, OutgoingKey)]) {
        (self.found, self.pieces) = (true, self.pieces + 1);
        if target.is_none() {
            match connect(self.plan, self.tls, self.may_keep).await {
                Ok(connected) => *target = Some(connected),
                Err(broken) => return self.broken = Some(broken.into()),
            }
        }
        if let Some(target) = target
            && let Err(broken) = self.exchange(target, keys).await
        {
            self.broken = Some(broken.into());
        }
    }

    /// Sends keys and reads the target's reply for each.
    async fn exchange<S: AsyncRead + AsyncWrite + Unpin>(
        &mut self,
        target: &mut Target<S>,
        keys: &[(&Bytes, OutgoingKey)],
    ) -> Result<(), TargetError> {
        let read_at = Instant::now();
        for (key, found) in keys {
            // Round up to a millisecond, because a TTL of zero would mean that the key never expires.
            let left = found.left_ms.map_or(0, |left| left.max(1)).to_string();
            let (size, pieces) = found.payload().await;
            target.restore(key, &left, size, pieces, self.plan.replace).await?;
        }
        target.flush().await?;
        for (key, found) in keys {
            match target.answer().await? {
                Answer::Ok => {
                    let watch = Watch { db: self.db, key: (*key).clone(), revision: found.revision };
                    let ends = found.left_ms.map(|left| read_at + plan::bounded(left));
                    self.taken.push(SentKey { watch, ends });
                }
                Answer::Error(line) => {
                    self.refused.get_or_insert(CmdError::new(target::replied_with(&line)));
                }
            }
        }
        Ok(())
    }

    /// Removes the keys that the target has accepted, and returns the result of the command.
    pub async fn finish(mut self) -> Result<Outcome, CmdError> {
        if !self.found && self.broken.is_none() {
            return Ok(Outcome::NoKey);
        }
        if self.plan.copy {
            // The keys of one piece were read at the same moment.
            if self.pieces > 1 && !self.is_consistent().await? {
                return Err(MOMENTS);
            }
        } else {
            self.remove().await?;
        }
        match self.refused.or(self.broken) {
            Some(error) => Err(error),
            None => Ok(Outcome::Moved),
        }
    }

    /// Whether the values that were sent form a consistent snapshot of all accepted keys.
    async fn is_consistent(&mut self) -> Result<bool, CmdError> {
        let now = self.revisions().await?;
        let differs = |(sent, now): &(&SentKey, u64)| sent.watch.revision != *now && !sent.has_ended(*now);
        let watches: Vec<Watch> =
            self.taken.iter().zip(now).filter(differs).map(|(sent, _)| sent.watch.clone()).collect();
        if watches.is_empty() {
            return Ok(true);
        }
        // For a stream, `revisions` ignores the consumer groups and never equals the revision that was sent. An empty
        // transaction compares that one.
        let head = UnitHead { kind: UnitKind::Transaction, proto: Proto::Resp2, watches: &watches };
        let mut out = ReplyBuf::new(Proto::Resp2);
        let reading = self.executor.read(
            ReadMode::Quorum,
            &mut out,
            |view, moment, budget, out| u32::from(view.read_transaction(moment, &watches, empty(), budget, out)),
            || Unit::of_member(encode_admitted_unit(head, &self.admission, empty::<(u16, &[Bytes])>())),
        );
        let replies = reading.await.map_err(|error| self.kept(&error))?.replies;
        Ok([out.bytes(), &replies.concat()].concat() == b"*0\r\n")
    }

    /// The revisions of the accepted keys; 0 for a missing one.
    async fn revisions(&self) -> Result<Vec<u64>, CmdError> {
        let keys: Vec<(u16, Bytes)> = self.taken.iter().map(|sent| (self.db, sent.watch.key.clone())).collect();
        let revisions = self.executor.revisions(&keys).await.map_err(|error| self.kept(&error))?;
        Ok(revisions.into_iter().map(|revision| if revision == NEEDS_MARK { 0 } else { revision }).collect())
    }

    async fn remove(&mut self) -> Result<(), CmdError> {
        for _ in 0..REMOVALS {
            if self.taken.is_empty() {
                return Ok(());
            }
            let replies = self.executor.commit(self.removal()).await.map_err(|error| self.kept(&error))?;
            if !replies.first().is_some_and(|replies| replies.starts_with(b"*-1")) {
                return Ok(());
            }
            // At least one key has changed. A key that has expired here also expires on the target, so leave it out.
            let now = self.revisions().await?;
            let mut now = now.into_iter();
            let before = self.taken.len();
            self.taken.retain(|sent| !now.next().is_some_and(|now| sent.has_ended(now)));
            if self.taken.len() == before {
                return Err(self.changed());
            }
        }
        Err(self.changed())
    }

    /// Part of the MIGRATE that the client was permitted to run.
    fn removal(&self) -> Unit {
        let watches: Vec<Watch> = self.taken.iter().map(|sent| sent.watch.clone()).collect();
        let keys = watches.iter().map(|watch| &watch.key[..]);
        let line: Vec<&[u8]> = std::iter::once(&b"UNLINK"[..]).chain(keys).collect();
        let head = UnitHead { kind: UnitKind::Transaction, proto: Proto::Resp2, watches: &watches };
        Unit::of_member(encode_admitted_unit(head, &self.admission, std::iter::once((self.db, &line[..]))))
    }

    /// A key was changed meanwhile.
    fn changed(&self) -> CmdError {
        self.with_refusal(
            "TRYAGAIN A key changed during the migration: no key was removed here, and the target has copies. Repeat \
             MIGRATE with REPLACE",
        )
    }

    /// The target has the keys, but their removal here failed or has an unknown outcome.
    fn kept(&self, error: &ExecError) -> CmdError {
        let line = error.to_string();
        let (code, why) = line.split_once(' ').unwrap_or(("ERR", &line));
        match error {
            _ if self.plan.copy => CmdError::new(format!(
                "{code} The target has copies, but they may not be consistent with each other: {why}"
            )),
            ExecError::NotDone(_) => self.with_refusal(&format!(
                "{code} The target has copies, but no key was removed here: {why}. Repeat MIGRATE with REPLACE"
            )),
            ExecError::Unknown(_) => self.with_refusal(
                "UNKNOWN The target has copies, but the removal of the keys here may or may not take effect. If the \
                 keys still exist here, repeat MIGRATE with REPLACE",
            ),
        }
    }

    fn with_refusal(&self, text: &str) -> CmdError {
        match &self.refused {
            Some(refused) => CmdError::new(format!("{text} ({refused})")),
            None => CmdError::new(text),
        }
    }

    /// The keys could not be read.
    fn unread(&self, error: &ExecError) -> CmdError {
        let line = error.to_string();
        if self.taken.is_empty() {
            return CmdError::new(line);
        }
        let (code, why) = line.split_once(' ').unwrap_or(("ERR", &line));
        CmdError::new(format!("{code} The target has copies of some keys, but the other keys could not be read: {why}"))
    }
}

const MOMENTS: CmdError = CmdError::fixed(
    "TRYAGAIN A key changed during the copy: the copies on the target are not consistent with each other. Repeat \
     MIGRATE with REPLACE",
);

impl SentKey {
    /// Whether the key is gone because it expired, given its current revision.
    fn has_ended(&self, now: u64) -> bool {
        now == 0 && self.ends.is_some_and(|at| at <= Instant::now())
    }
}

/// Connects to the target and prepares the connection.
async fn connect(
    plan: &Plan,
    tls: Option<&Arc<dyn Tls>>,
    may_keep: &(dyn Fn(Descriptor) -> bool + Sync),
) -> Result<Target<Stream>, TargetError> {
    let connecting = async {
        let stream = TcpStream::connect((plan.host.as_str(), plan.port)).await?;
        if !may_keep(Descriptor::of(&stream)) {
            return Err(std::io::Error::other("no file descriptor is left"));
        }
        // Only an optimisation.
        let _ = stream.set_nodelay(true);
        tls::connect_target(tls, stream).await
    };
    let stream = match tokio::time::timeout(plan.timeout, connecting).await {
        Ok(Ok(stream)) => stream,
        // Redis reports a refused connection as a write error.
        Ok(Err(error)) if error.kind() == std::io::ErrorKind::ConnectionRefused => return Err(TargetError::Write),
        Ok(Err(_)) | Err(_) => return Err(TargetError::Connect),
    };
    let mut target = Target::new(stream, plan.timeout);
    target.greet(plan).await?;
    Ok(target)
}
