//! Keeps [`Siblings`] up to date: asks each other member once per heartbeat, and tells the groups what has changed.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Weak};

use bytes::Bytes;

use super::replica::Replica;
use super::siblings::{Leads, SERVICE, Siblings};
use crate::codec::wire::{Malformed, Reader};
use crate::runtime::Instant;
use crate::types::MemberId;

impl Siblings<Replica> {
    /// Registers a dependent group of `main`. The exchanges begin with the first one.
    pub(crate) fn add(self: &Arc<Self>, replica: &Arc<Replica>, main: &Arc<Replica>) {
        self.groups.lock().insert(replica.id, Arc::downgrade(replica));
        if !self.is_running.swap(true, SeqCst) {
            tokio::spawn(self.clone().run(main.clone()));
        }
    }

    async fn run(self: Arc<Self>, main: Arc<Replica>) {
        let (mut seen, mut last_round) = (None, Instant::now());
        while !main.is_stopping() {
            let has_changed = !self.groups.lock().is_empty() && self.round(&main, last_round);
            let (version, connections) = (main.consensus.machine.version(), main.transport.connection_changes());
            let now = Some((version, connections, main.removed.load(SeqCst)));
            if has_changed || seen != now {
                // A member that is back needs the commit index of each group.
                let wakes = seen.is_some_and(|(_, before, _)| before != connections);
                let groups: Vec<_> = self.groups.lock().values().filter_map(Weak::upgrade).collect();
                for replica in groups {
                    if wakes {
                        replica.wake()
                    } else {
                        replica.look_now()
                    }
                    // The health of the members may have changed.
                    replica.leader_changed.notify();
                }
            }
            (seen, last_round) = (now, Instant::now());
            tokio::time::sleep(main.timings.heartbeat).await;
        }
    }

    /// Judges each member, and asks it for its groups. Returns whether one has died, restarted or returned.
    fn round(self: &Arc<Self>, main: &Arc<Replica>, last_round: Instant) -> bool {
        let (others, timings) = (main.transport.directory().others(), &main.timings);
        let mut peers = self.peers.lock();
        peers.retain(|id, _| others.contains_key(id));
        let mut has_changed = false;
        for id in others.into_keys() {
            let (peer, run) = (peers.entry(id).or_default(), main.transport.connected_run(id));
            let is_active = main.transport.was_active_within(id, last_round.elapsed() + timings.heartbeat);
            peer.silent_rounds = if is_active { 0 } else { peer.silent_rounds.saturating_add(1) };
            // A member that is still connected may only be busy, and elections in all of its groups would make that worse.
            let limit = if run.is_some() { timings.election_max * 2 } else { timings.election_min };
            let is_dead = timings.heartbeat * peer.silent_rounds > limit;
            has_changed |= std::mem::replace(&mut peer.is_dead, is_dead) != is_dead;
            if run.is_some() && run != peer.run {
                (peer.run, peer.leads, has_changed) = (run, Leads::default(), true);
            }
            if run.is_some() && !std::mem::replace(&mut peer.is_asked, true) {
                tokio::spawn(self.clone().ask(main.clone(), id, run, peer.leads.version));
            }
        }
        has_changed
    }

    async fn ask(self: Arc<Self>, main: Arc<Replica>, id: MemberId, run: Option<u128>, known: u64) {
        let request = Bytes::copy_from_slice(&known.to_be_bytes());
        let answer = main.transport.call(id, SERVICE, request, main.timings.election_max * 2).await;
        let mut changed = BTreeSet::new();
        if let Some(peer) = self.peers.lock().get_mut(&id) {
            peer.is_asked = false;
            let leads = answer.ok().and_then(|answer| read_leads(answer).ok()).filter(|leads| leads.version != known);
            if let Some(leads) = leads.filter(|_| peer.run == run && main.transport.connected_run(id) == run) {
                let before = std::mem::replace(&mut peer.leads, leads).terms;
                let all = before.keys().chain(peer.leads.terms.keys());
                changed.extend(all.filter(|group| before.get(group) != peer.leads.terms.get(group)).copied());
            }
        }
        changed.into_iter().filter_map(|group| self.get(group)).for_each(|replica| replica.look_now());
    }
}

fn read_leads(answer: Bytes) -> Result<Leads, Malformed> {
    let mut reader = Reader(answer);
    let mut leads = Leads { version: reader.u64()?, ..Leads::default() };
    while !reader.0.is_empty() {
        leads.terms.insert(reader.u64()?, reader.u64()?);
    }
    Ok(leads)
}
