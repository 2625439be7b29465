//! Keeps [`Siblings`] up to date: polls each other member, and tells the groups what has changed.
//!
//! A poll waits for a change, and any message is a sign of life. So only members that have nothing to tell each other
//! need pings.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Weak};

use bytes::Bytes;

use super::majority::missing_voters;
use super::replica::Handle;
use super::siblings::{LONGEST_POLL, Leads, Siblings};
use super::state::GroupState;
use crate::codec::wire::{Malformed, Reader};
use crate::runtime::{Instant, Spawner, spawn};
use crate::services::LEADS;
use crate::types::MemberId;

/// A member gets a ping after a silence of this part of the election timeout.
const QUIET_PARTS: u32 = 16;
/// With fewer other members, messages are large without waiting (`cpu_shortage.rs`).
const MANY_PEERS: usize = 3;

impl Siblings<Handle> {
    /// Registers a dependent group, or the main group while it has no replica. The exchanges run as long as there is
    /// one.
    pub(crate) fn add(self: &Arc<Self>, group: &Arc<Handle>, main: &Arc<Handle>, consensus: &Spawner) {
        let mut groups = self.groups.lock();
        groups.insert(group.id, Arc::downgrade(group));
        if !self.is_running.swap(true, SeqCst) {
            consensus.spawn(self.clone().run(main.clone()));
        }
        drop(groups);
        group.listen_to_others();
    }

    async fn run(self: Arc<Self>, main: Arc<Handle>) {
        let mut seen = None;
        let mut last_round = Instant::now();
        while self.is_needed() {
            let has_changed = self.round(&main.state, last_round);
            let version = main.with(|main| main.consensus.machine.version());
            // The end of a connection is no news yet: the member soon connects again or counts as dead. Until then, the
            // groups that it led need the CPU time for their elections.
            let connections = main.transport.connections_begun();
            let is_removed = main.removed.load(SeqCst);
            let now = Some((version, connections, is_removed));
            if has_changed || seen != now {
                // A member that is back needs the commit index of each group.
                let wakes = seen.is_some_and(|(_, before, _)| before != connections);
                let groups: Vec<_> = self.groups.lock().values().filter_map(Weak::upgrade).collect();
                for group in groups {
                    if is_removed {
                        group.was_removed();
                    } else if wakes {
                        group.with(|replica| replica.wake());
                    }
                    group.listen_to_others();
                }
            }
            (seen, last_round) = (now, Instant::now());

            if self.peers.lock().len() >= MANY_PEERS {
                self.cpu_shortage.measure_for(main.timings.heartbeat).await;
            } else {
                self.cpu_shortage.clear();
                tokio::time::sleep(main.timings.heartbeat).await;
            }
        }
    }

    fn is_needed(&self) -> bool {
        let groups = self.groups.lock();
        if groups.is_empty() {
            self.peers.lock().clear();
            self.is_running.store(false, SeqCst);
        }
        !groups.is_empty()
    }

    /// Judges each member, and asks it for its groups. Returns whether one has died, restarted or returned.
    fn round(self: &Arc<Self>, main: &Arc<GroupState>, last_round: Instant) -> bool {
        let others = main.transport.directory().other_ids();
        let timings = &main.timings;
        let mut peers = self.peers.lock();
        peers.retain(|id, _| others.contains(id));
        let mut has_changed = false;
        for id in others {
            let peer = peers.entry(id).or_default();
            let run = main.transport.connected_run(id);
            let is_active = main.transport.was_active_within(id, last_round.elapsed() + timings.heartbeat);
            peer.silent_rounds = if is_active { 0 } else { peer.silent_rounds.saturating_add(1) };
            // A member that is still connected may only be busy, and elections in all of its groups would make that
            // worse.
            let limit = if run.is_some() { timings.election_max * 2 } else { timings.election_min };
            let is_dead = timings.heartbeat * peer.silent_rounds > limit;
            has_changed |= std::mem::replace(&mut peer.is_dead, is_dead) != is_dead;
            if run.is_some() && run != peer.run {
                (peer.run, peer.leads, has_changed) = (run, Leads::default(), true);
            }
            main.transport.ping_if_quiet(id, timings.election_min / QUIET_PARTS);
            main.transport.check_silence(id, timings, main.silence);
            if run.is_some() && !std::mem::replace(&mut peer.is_asked, true) {
                spawn(self.clone().poll(main.clone(), id, run, peer.leads.version));
            }
        }
        has_changed
    }

    /// Asks again at once after a change, because elections come in bursts.
    async fn poll(self: Arc<Self>, main: Arc<GroupState>, id: MemberId, run: Option<u128>, mut known: u64) {
        while let Some(version) = self.ask(&main, id, run, known).await {
            known = version;
        }
        self.peers.lock().entry(id).and_modify(|peer| peer.is_asked = false);
    }

    /// Returns the version of a member's groups, if that is a new one.
    async fn ask(&self, main: &GroupState, id: MemberId, run: Option<u128>, known: u64) -> Option<u64> {
        let request = [&known.to_be_bytes()[..], &[1]].concat().into();
        let answer = main.transport.call(id, LEADS, request, LONGEST_POLL + main.timings.election_max * 2).await;
        let mut changed = BTreeSet::new();
        let mut version = None;
        if let Some(peer) = self.peers.lock().get_mut(&id) {
            let leads = answer.ok().and_then(|answer| read_leads(answer).ok()).filter(|leads| leads.version != known);
            if let Some(leads) = leads.filter(|_| peer.run == run && main.transport.connected_run(id) == run) {
                version = Some(leads.version);
                let before = std::mem::replace(&mut peer.leads, leads).terms;
                let all = before.keys().chain(peer.leads.terms.keys());
                changed.extend(all.filter(|group| before.get(group) != peer.leads.terms.get(group)).copied());
            }
        }
        changed.into_iter().filter_map(|group| self.get(group)).for_each(|group| group.listen_to_others());
        version
    }
}

impl Handle {
    /// Updates the leader hint, and makes the replica check its state.
    pub(super) fn listen_to_others(&self) {
        let siblings = &self.siblings;
        let leader_hint = &self.leader_hint;
        let mut leader = leader_hint.leader.lock();
        // A leader that seems dead may still be reached through another member.
        let claim =
            siblings.latest_claim(self.id).filter(|(term, _)| *term >= leader_hint.term.fetch_max(*term, SeqCst));
        *leader = claim.map(|(_, id)| id);
        let voters = self.placement.lock().voters();
        let alive = voters.iter().copied().filter(|id| !siblings.is_dead(*id)).collect();
        match missing_voters(&voters, &alive).filter(|_| leader.is_none_or(|id| siblings.is_dead(id))) {
            Some(why) if !voters.is_empty() => leader_hint.cut_off.begin(why),
            _ => leader_hint.cut_off.end(),
        }
        drop(leader);
        self.with(|replica| replica.look_now());
        // The health of the members may have changed, too.
        self.leader_changed.notify();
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
