//! How a session sends a client to the leader, if the client wants that instead of having its commands forwarded.

use quorate_keyspace::commands::lookup_full;
use quorate_keyspace::{Colocation, spec};
use smallvec::SmallVec;

use crate::dispatch::{Admitted, Call, Class, Permit, slices};
use crate::session::Session;

impl Session {
    /// Whether the client sees a cluster.
    #[inline]
    pub(in crate::session) fn redirects(&self) -> bool {
        self.shared.redirects(Some(&self.client))
    }

    /// Whether to redirect the client to the leader (`follower-mode redirect`, `cluster-client-port`, CLIENT CAPA
    /// redirect).
    pub(in crate::session) fn must_redirect(&self, run: Admitted<'_>) -> bool {
        let has_one_shard = self.route.routes.is_none();
        let wants_redirects = self.redirects() || self.state.follows_redirects && has_one_shard;
        if !wants_redirects {
            return false;
        }

        let may_read_here = self.state.read_only && run.first().entry.class != Class::Write;
        if may_read_here || !self.shared.is_loaded() {
            return false;
        }

        // Other members may not know of a move yet, and would send the client back.
        let has_settled_shard = has_one_shard || self.route.shard().is_some() && !self.route.retries.have_begun();
        has_settled_shard && !self.route.group(&self.shared).group().is_leader()
    }

    /// Replies with `-MOVED` if the client must go to the leader, which aborts an open transaction. Returns whether it
    /// did.
    pub(in crate::session) fn sends_away(&mut self, call: Admitted<'_>) -> bool {
        let sent = self.must_redirect(call) && self.redirect(call);
        if sent && let Some(multi) = &mut self.state.multi {
            multi.broken = true;
        }
        sent
    }

    /// Replies with `-MOVED` to each command that names a key. Returns false if none does, or during an election or
    /// a transfer of the leadership: then the run is forwarded, and waits for the leader. So is a run with a key under
    /// a colocation rule, because the client computes another slot for it.
    pub(in crate::session) fn redirect(&mut self, run: Admitted<'_>) -> bool {
        let group = self.route.group(&self.shared).group();
        let Some((id, leader)) = group.leader().filter(|(id, _)| *id != group.member_id()) else { return false };

        let routes = self.route.routes.as_ref();
        let has_colocated_key =
            routes.is_some_and(|routes| run.iter().any(|permit| is_colocated(routes.colocation(), &permit)));
        if has_colocated_key {
            return false;
        }

        let slot = |permit: Permit<'_>| {
            let args = slices(permit.request);
            let (first, _) = *spec::keys_of(permit.entry.meta, &args)?.first()?;
            Some(quorate_keyspace::slot_of(args[first]))
        };
        let keys: SmallVec<[Option<u16>; 16]> = run.iter().map(slot).collect();
        if keys.iter().all(Option::is_none) {
            return false;
        }

        for (key, permit) in keys.into_iter().zip(run.iter()) {
            self.shared.metrics.commands.rejected(permit.entry.index);
            let line = if self.redirects() {
                let address = self.shared.address_for(Some(&self.client), id, &leader.client);
                format!("MOVED {} {address}", key.unwrap_or(0))
            } else {
                format!("REDIRECT {}", leader.client)
            };
            self.out.error(&line);
            self.shared.metrics.error_reply(line.as_bytes());
        }
        true
    }
}

/// Whether a colocation rule decides where a call runs.
fn is_colocated(colocation: &Colocation, call: &Call<'_>) -> bool {
    if colocation.rules().is_empty() {
        return false;
    }
    let args = slices(call.request);
    let keys = match lookup_full(&args) {
        Ok((command, _)) => colocation.keys(command, &args),
        Err(_) => spec::keys_of(call.entry.meta, &args).into_iter().flatten().map(|(at, _)| args[at]).collect(),
    };
    keys.iter().any(|key| colocation.matched(key).is_some())
}
