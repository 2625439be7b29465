//! Units: the commands that the log applies atomically.

use bytes::Bytes;
use quorate_keyspace::entry::{UnitHead, encode_admitted_call_unit, encode_attempt_unit, encode_unit_in_pieces};
use quorate_keyspace::{Admission, CallId, Origin, Proto, encode_waiting_call_unit};
use quorate_raft::Chain;
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};

/// A command of a client.
pub trait ClientCommand<'a> {
    /// The name and the arguments.
    fn args(&self) -> &'a [Bytes];
}

/// A command that has passed the permission check. Only the permits of `quorate_frontend::dispatch` implement this, and
/// the parts into which a tenant divides such a command.
pub trait Permitted<'a>: ClientCommand<'a> {}

/// A unit of the log (`quorate_keyspace::entry`). A client's command needs its permit to become part of a unit.
#[derive(Clone, Debug)]
pub struct Unit {
    /// Large arguments are slices of the client's request.
    pub(crate) bytes: Chain,
    /// The client's id, if the log entry must contain it.
    pub(super) client: Option<u64>,
    /// The unit is a blocking command.
    pub(super) is_call: bool,
    pub(super) on_lock: OnLock,
}

/// What the leader does with a unit whose keys are locked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::shard) enum OnLock {
    Wait,
    Reject,
}

impl Unit {
    /// Commands of the user `default`, each with its database. They run only if that user was never changed.
    pub fn of_client<'a>(head: UnitHead<'_>, commands: impl Iterator<Item = (u16, impl Permitted<'a>)>) -> Self {
        Self::admitted(head, &Admission::DEFAULT, commands)
    }

    /// Commands of a client, each with its database.
    pub fn admitted<'a>(
        head: UnitHead<'_>,
        admission: &Admission<'_>,
        commands: impl Iterator<Item = (u16, impl Permitted<'a>)>,
    ) -> Self {
        #[cfg(madsim)]
        let admission = &match mutants::on(Mutant::OutdatedAdmission) && admission.version > 0 {
            true => Admission { version: u64::MAX, ..*admission },
            false => *admission,
        };
        let (first, rest) = encode_unit_in_pieces(head, admission, commands.map(|(db, permit)| (db, permit.args())));
        Self { bytes: Chain { first, rest }, client: None, is_call: false, on_lock: OnLock::Wait }
    }

    /// A blocking command of the user `default`. It runs only if that user may still run it.
    pub fn of_blocking_client<'a>(id: CallId, proto: Proto, db: u16, permit: impl Permitted<'a>) -> Self {
        Self::admitted_call(id, proto, &Admission::DEFAULT, db, permit)
    }

    /// A blocking command of a client.
    pub fn admitted_call<'a>(
        id: CallId,
        proto: Proto,
        admission: &Admission<'_>,
        db: u16,
        permit: impl Permitted<'a>,
    ) -> Self {
        Self::of_call(id, proto, admission, db, permit.args())
    }

    /// A blocking command that was already admitted.
    pub(in crate::shard) fn of_call<A: AsRef<[u8]>>(
        id: CallId,
        proto: Proto,
        admission: &Admission<'_>,
        db: u16,
        args: &[A],
    ) -> Self {
        Self { is_call: true, ..Self::of_member(encode_admitted_call_unit(id, proto, admission, db, args)) }
    }

    /// A blocking command that was already admitted, and that returns at once if it finds nothing.
    pub(in crate::shard) fn of_attempt(
        id: CallId,
        proto: Proto,
        admission: &Admission<'_>,
        db: u16,
        args: &[Bytes],
    ) -> Self {
        Self { is_call: true, ..Self::of_member(encode_attempt_unit(id, proto, admission, db, args)) }
    }

    /// A blocking command that has waited before, in the form in which it waited.
    pub(in crate::shard) fn of_waiting_call(id: CallId, call: &[u8]) -> Self {
        // Feeds and reports reject a call that cannot be read.
        let unit =
            encode_waiting_call_unit(id, call).expect("invariant: each waiting call was checked or encoded here");
        Self { is_call: true, ..Self::of_member(unit) }
    }

    /// Names the client that has sent the commands, so that the changes that they make name it too
    /// ([`Origin::client`]).
    pub fn sent_by(self, client: Option<u64>) -> Self {
        Self { client, ..self }
    }

    /// The unit's origin, if it can have one.
    pub(super) fn origin(&self, owner: u128) -> Option<Origin> {
        Origin::fits(&self.bytes.first).then_some(Origin { owner, once: None, client: self.client })
    }

    /// A unit that the member writes itself: settings, levels, or a part of a command that was already admitted.
    pub fn of_member(unit: Bytes) -> Self {
        Self { bytes: unit.into(), client: None, is_call: false, on_lock: OnLock::Wait }
    }
}
