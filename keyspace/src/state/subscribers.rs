//! The number of subscribers on each member, so that PUBLISH in an entry has the same reply on all members.
//!
//! Members report their subscriptions through the log, so the numbers lag a little. Each report names the one before
//! it. If a report was lost or comes late, the next one has no effect, and the member starts again with a complete one.

use crate::base::glob;
use crate::base::wire::{self, Reader};
use crate::item::Item;
use crate::state::db::Slot;
use crate::state::keyspace_state::KeyspaceState;
use crate::state::view::View;
use crate::trie::Keyed;

/// Comparing a pattern with a channel may take this many steps for each byte of the channel, and of [`SHORT_CHANNEL`].
/// Otherwise the pattern counts as not matching.
const MATCH_STEPS: usize = 16;
const SHORT_CHANNEL: usize = 32;
/// The key of the ids of the members' last reports. Other keys are a [`TopicKind`] and a name.
const REPORTS: &[u8] = &[3];

/// The kinds of subscriptions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TopicKind {
    /// SUBSCRIBE.
    Channel = 0,
    /// PSUBSCRIBE.
    Pattern = 1,
    /// SSUBSCRIBE.
    ShardChannel = 2,
}

/// Changes to the subscriptions on one member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubscriberReport<'a> {
    /// The member's id.
    pub member: u64,
    /// The id of the member's previous report. With 0, this report replaces all earlier ones.
    pub follows: u64,
    /// The id of this report. With 0, the group keeps no id for the member.
    pub id: u64,
    /// Topics, and their new numbers of subscribers on this member.
    pub counts: Vec<(TopicKind, &'a [u8], u64)>,
}

/// Patterns have a slot of their own, because each message is compared with all of them.
fn slot_of(key: &[u8]) -> fn(&mut View) -> &mut Slot {
    if key.first() == Some(&(TopicKind::Pattern as u8)) { |view| &mut view.patterns } else { |view| &mut view.channels }
}

/// The value of every item is a list of members, each with a number: of its subscribers, or the id of its last report.
fn numbers(item: &Item) -> Vec<(u64, u64)> {
    let value = item.as_str().map(|value| value.whole()).unwrap_or_default();
    let mut reader = Reader::new("subscribers", &value);
    std::iter::from_fn(|| Some((reader.u64().ok()?, reader.u64().ok()?))).collect()
}

fn sum(item: &Item) -> u64 {
    numbers(item).iter().fold(0, |sum, (_, number)| sum.saturating_add(*number))
}

impl View {
    fn channel_item(&self, key: &[u8]) -> Option<&Item> {
        self.channels.get(self.hasher.hash(key), key)
    }

    /// The number of clients in the group that receive a message. A client counts once for each subscription that fits.
    pub(crate) fn receivers(&self, sharded: bool, channel: &[u8]) -> u64 {
        let kind = if sharded { TopicKind::ShardChannel } else { TopicKind::Channel };
        let named = self.channel_item(&[&[kind as u8], channel].concat());
        let steps = MATCH_STEPS * (SHORT_CHANNEL + channel.len());
        let fits =
            |item: &&Item| glob::matches_within(item.key().get(1..).unwrap_or_default(), channel, &mut { steps });
        let patterns = (!sharded).then(|| self.patterns.iter().map(|(_, item)| item).filter(fits));
        named.into_iter().chain(patterns.into_iter().flatten()).map(sum).fold(0, u64::saturating_add)
    }

    /// The steps of [`View::receivers`], see [`crate::work`].
    pub(crate) fn steps_of_receivers(&self, channel: &[u8]) -> u64 {
        self.patterns.len() as u64 * (1 + channel.len() / SHORT_CHANNEL) as u64
    }

    /// The steps of applying a report.
    pub(crate) fn steps_of_report(&self, report: &SubscriberReport<'_>) -> u64 {
        let replaced = if report.follows == 0 { self.channels.len() + self.patterns.len() } else { 0 };
        10 * (replaced + report.counts.len()) as u64
    }

    /// The id of a member's last report; 0 if there is none.
    pub fn last_subscriber_report(&self, member: u64) -> u64 {
        self.reports().into_iter().find(|(other, _)| *other == member).map_or(0, |(_, id)| id)
    }

    /// The members that have reported subscribers.
    pub fn subscriber_members(&self) -> Vec<u64> {
        self.reports().into_iter().map(|(member, _)| member).collect()
    }

    fn reports(&self) -> Vec<(u64, u64)> {
        self.channel_item(REPORTS).map(numbers).unwrap_or_default()
    }
}

impl KeyspaceState {
    /// Applies a report. Returns false, and changes nothing, if it does not follow the member's last one.
    pub(crate) fn report_subscribers(&mut self, report: &SubscriberReport<'_>) -> bool {
        let SubscriberReport { member, follows, id, counts } = report;
        if *follows == 0 {
            let items = self.channels.iter().chain(self.patterns.iter()).map(|(_, item)| item);
            let of_member = |item: &&Item| numbers(item).iter().any(|(other, _)| other == member);
            for item in items.filter(of_member).cloned().collect::<Vec<Item>>() {
                self.set_number(item.key(), *member, 0);
            }
        } else if *follows != self.last_subscriber_report(*member) {
            return false;
        }
        self.set_number(REPORTS, *member, *id);
        for (kind, name, count) in counts {
            self.set_number(&[&[*kind as u8], *name].concat(), *member, *count);
        }
        true
    }

    /// Sets a member's number in an item. Zeros and empty items are not stored.
    fn set_number(&mut self, key: &[u8], member: u64, number: u64) {
        let mut all = self.take_system_item(slot_of(key), key).as_ref().map(numbers).unwrap_or_default();
        all.retain(|(other, _)| *other != member);
        all.extend((number > 0).then_some((member, number)));
        if !all.is_empty() {
            let mut value = Vec::new();
            all.into_iter().flat_map(<[u64; 2]>::from).for_each(|field| wire::put_u64(&mut value, field));
            self.put_system_item(slot_of(key), key, &value);
        }
    }
}
