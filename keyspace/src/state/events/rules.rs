//! The rules of event streams: which events go to which stream.

use std::sync::Arc;

use crate::base::error::Corrupt;
use crate::base::wire::{self, Reader};
use crate::effects::{Event, event};
use crate::item::Item;

/// The names of all events that a rule can select.
pub(crate) const EVENT_NAMES: &str = "\
    append copy_to del evicted expire expired georadiusstore geosearchstore hdel hexpire hexpired hincrby hincrbyfloat \
    hpersist hset incrby incrbyfloat json.arrappend json.arrinsert json.arrpop json.arrtrim json.clear json.del json.merge \
    json.mset json.numincrby json.nummultby json.numpowby json.set json.strappend json.toggle linsert lpop lpush lrem lset \
    ltrim move_from move_to new persist pfadd rename_from rename_to restore rpop rpush sadd sdiffstore set setbit setrange \
    sinterstore sortstore spop srem sunionstore xadd xdel xgroup-create xgroup-createconsumer xgroup-delconsumer \
    xgroup-destroy xgroup-setid xsetid xtrim zadd zdiffstore zincr zinterstore zpopmax zpopmin zrangestore zrem \
    zremrangebylex zremrangebyrank zremrangebyscore zunionstore";

/// What `EVENTSTREAM CREATE` has defined.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Rule {
    /// No other rule of the tenant has ever had this id. So events on their way cannot reach a later rule.
    pub(crate) id: u64,
    pub(crate) db: u16,
    pub(crate) stream: Vec<u8>,
    /// Sorted. Without any, all keys match.
    pub(crate) prefixes: Vec<Vec<u8>>,
    /// Sorted. Without any, all events match but `new`.
    pub(crate) events: Vec<Vec<u8>>,
    pub(crate) has_values: bool,
    pub(crate) max_len: u64,
    pub(crate) max_bytes: u64,
}

impl Rule {
    pub(crate) fn matches(&self, db: u16, key: &[u8], event: Event) -> bool {
        let selects_key = self.prefixes.is_empty() || self.prefixes.iter().any(|prefix| key.starts_with(prefix));
        let selects_event = match &self.events[..] {
            [] => event.class & event::ALL != 0,
            names => event.class != 0 && names.iter().any(|name| name == event.name.as_bytes()),
        };
        db == self.db && selects_key && selects_event
    }

    fn put(&self, out: &mut Vec<u8>) {
        for number in [self.id, self.db.into(), self.has_values.into(), self.max_len, self.max_bytes] {
            wire::put_u64(out, number);
        }
        wire::put_bytes(out, &self.stream);
        for list in [&self.prefixes, &self.events] {
            wire::put_len(out, list.len());
            list.iter().for_each(|word| wire::put_bytes(out, word));
        }
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, Corrupt> {
        let list = |reader: &mut Reader<'_>| -> Result<Vec<Vec<u8>>, Corrupt> {
            (0..reader.count(1)?).map(|_| Ok(reader.bytes()?.to_vec())).collect()
        };
        Ok(Self {
            id: reader.u64()?,
            db: reader.u16()?,
            has_values: reader.u64()? != 0,
            max_len: reader.u64()?,
            max_bytes: reader.u64()?,
            stream: reader.bytes()?.to_vec(),
            prefixes: list(reader)?,
            events: list(reader)?,
        })
    }
}

/// The rules of a tenant, in the order of their ids. A clone is cheap.
#[derive(Clone, Default)]
pub(crate) struct Rules {
    pub(super) last_id: u64,
    /// `None` in place of an empty list, so that a tenant without rules pays one comparison.
    all: Option<Arc<[Rule]>>,
}

impl Rules {
    /// Decodes their item.
    pub(crate) fn of(item: &Item) -> Result<Self, Corrupt> {
        let bytes = item.as_str().unwrap_or_default().whole();
        let mut reader = Reader::new("rules of event streams", &bytes);
        Ok(Self::new(reader.u64()?, reader.rest(Rule::read)?))
    }

    pub(super) fn new(last_id: u64, all: Vec<Rule>) -> Self {
        Self { last_id, all: (!all.is_empty()).then(|| all.into()) }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        wire::put_u64(&mut out, self.last_id);
        self.all().iter().for_each(|rule| rule.put(&mut out));
        out
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_none()
    }

    pub(crate) fn all(&self) -> &[Rule] {
        self.all.as_deref().unwrap_or_default()
    }

    pub(crate) fn by_id(&self, id: u64) -> Option<&Rule> {
        self.all().iter().find(|rule| rule.id == id)
    }

    /// The rule whose stream is this key.
    #[inline]
    pub(crate) fn of_stream(&self, db: u16, key: &[u8]) -> Option<&Rule> {
        self.all().iter().find(|rule| rule.db == db && rule.stream == key)
    }
}

/// The figures of one rule in one shard, or in all.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct EventCounts {
    pub(crate) rule: u64,
    pub(crate) waiting: u64,
    pub(crate) dropped: u64,
}
