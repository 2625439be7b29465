//! An oracle for sites. It keeps every operation with all that its site had seen, and forgets nothing. It knows no
//! cursors, runs or tombstones.
//!
//! It uses only `std`, so that the simulator can include this file. Numbers are integers, and fields have no TTL.
//! `documents.rs` gives it the objects and arrays of a JSON document as hashes and lists.
//!
//! | command | arguments |
//! |---|---|
//! | `SET`, `PFADD`, `SADD`, `SREM`, `HDEL`, `ZREM`, `LPUSH`, `RPUSH`, `INCRBY` | one value, name or amount |
//! | `HSET`, `ZADD`, `HINCRBY`, `ZINCRBY` | the name, then the value or amount |
//! | `SETEX`, `EXPIRE` | the value (`SETEX` only), then the TTL in milliseconds |
//! | `LSET`, `LINSERT` | an index, then the value |
//! | `RESTORE` | the elements of a list that replaces the key |
//! | `XADD` | the id, or `*` for one that the site generates; then the value of the field `f` |
//! | `XDEL`, `XSETID`, `XTRIM` | an id; for `XTRIM`, the length to keep |
//! | `XCREATE`, `XDESTROY` | a consumer group; `XCREATE` also creates the stream |
//! | `DEL`, `PERSIST`, `LPOP`, `RPOP` | none |

use std::collections::{BTreeMap, BTreeSet};

/// The codes of the kinds of cells. The first type with a live element is visible.
pub const STREAM: u8 = 1;
pub const LIST: u8 = 2;
pub const ZSET: u8 = 3;
pub const SET: u8 = 4;
pub const HASH: u8 = 5;
pub const STRING: u8 = 6;
pub const TTL: u8 = 7;
/// The expiry of a key without a TTL.
pub const NEVER: u64 = u64::MAX;

/// The name of the path that has the time of each site's last write. Its kind is [`TTL`], because it travels with the
/// TTL.
const TRACES: &[u8] = b"traces";

/// A kind, and a field, a member or a list position.
pub type Path = (u8, Vec<u8>);
/// The operations that a site has seen: their numbers for each key and path.
pub type Seen = BTreeMap<String, Paths>;
type Paths = BTreeMap<Path, BTreeSet<usize>>;

/// The value of an element.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Datum {
    Int(i64),
    Text(String),
    /// A HyperLogLog of these elements.
    Sketch(BTreeSet<String>),
    Expiry(u64),
    /// The last id of a stream: milliseconds in the upper half, and the sequence number.
    LastId(u128),
}

/// A visible key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Value {
    pub kind: u8,
    /// In the order of the names, which for a list are positions.
    pub elements: BTreeMap<Vec<u8>, Datum>,
    pub expiry: u64,
}

/// Where and when a command runs. The revision only makes list positions unique.
#[derive(Clone, Copy)]
pub struct Place {
    pub site: u16,
    pub now_ms: u64,
    pub revision: u64,
}

#[derive(Clone)]
struct Op {
    number: usize,
    site: u16,
    time_ms: u64,
    /// For a TTL: since when its key has existed at that site.
    born_ms: u64,
    /// `None` removes.
    value: Option<Datum>,
    is_increment: bool,
    /// The operations on the same element that its site had seen.
    seen: BTreeSet<usize>,
}

/// What merges do about TTLs.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub enum Corrections {
    /// Nothing, as with a site of version 0.4.0.
    None,
    /// They keep no write that has followed a deadline, as with a site of version 0.5.0.
    WithoutLateWrites,
    #[default]
    All,
}

/// A side of a merge that has written after the merged TTL had ended.
#[derive(Clone, Copy)]
struct LateWrite {
    time_ms: u64,
    born_ms: u64,
    expiry: u64,
}

/// All operations of all sites.
#[derive(Clone, Default)]
pub struct Oracle {
    ops: Vec<Op>,
    seen: BTreeMap<u16, Seen>,
    pub corrections: Corrections,
}

impl Oracle {
    /// What a site has seen of these keys now. Take it together with the view of a round.
    pub fn seen(&self, site: u16, keys: &[&str]) -> Seen {
        let of_key = |key: &&str| Some(((*key).to_owned(), self.seen.get(&site)?.get(*key)?.clone()));
        keys.iter().filter_map(of_key).collect()
    }

    /// A site has merged a page from this time. It sees all that the sender had seen of the elements that the page
    /// `covers`.
    pub fn deliver(&mut self, at: Place, sent: &Seen, sent_ms: u64, covers: impl Fn(&str, &Path) -> bool) {
        for (key, theirs) in sent {
            let covered = Paths::from_iter(theirs.clone().into_iter().filter(|(path, _)| covers(key, path)));
            if !covered.is_empty() {
                self.merge(at, key, theirs, sent_ms, &covered);
            }
        }
    }

    fn merge(&mut self, at: Place, key: &str, theirs: &Paths, sent_ms: u64, covered: &Paths) {
        let mut ours = self.paths_of(at.site, key);
        let only_joins = self.corrections == Corrections::None;
        let are_live = !only_joins && self.has_data(&ours) && self.has_data(theirs);

        // A late write counts as a new key.
        let both = joined(&ours, covered);
        let rebirth = self.late_write(&both, [&ours, theirs]).filter(|_| are_live);
        let born_ms = rebirth.map_or_else(|| birth(&self.ttls(&both)), |late| late.time_ms);
        let has_lapsed = |paths: &Paths, now_ms: u64| are_live && expiry(&self.ttls(paths)) <= born_ms.min(now_ms);
        let (is_ours_lapsed, is_theirs_lapsed) = (has_lapsed(&ours, at.now_ms), has_lapsed(theirs, sent_ms));
        if is_ours_lapsed {
            self.remove(at, key);
            ours = self.paths_of(at.site, key);
        }

        let merged = joined(&ours, covered);
        self.seen.entry(at.site).or_default().insert(key.into(), merged.clone());
        let live = |paths: &Paths| Vec::from_iter(self.survivors(paths).into_values().flatten().map(|op| op.number));
        if only_joins || live(&merged) == live(&ours) {
            return;
        }

        if is_theirs_lapsed {
            for (path, ops) in self.cloned_survivors(&merged).into_iter().filter(|(path, _)| path.0 != TTL) {
                let is_new = |op: &Op| ours.get(&path).is_none_or(|known| !known.contains(&op.number));
                // The increments of a site can only be cancelled together.
                let is_in_new_sum = |op: &Op| {
                    op.is_increment && ops.iter().any(|of| of.is_increment && of.site == op.site && is_new(of))
                };
                let cancelled = ops.iter().filter(|op| is_new(op) || is_in_new_sum(op)).map(|op| op.number).collect();
                self.cancel(at, key, path, cancelled);
            }
        }
        if self.expected(at.site, key).is_some() {
            self.keep_surviving_ttl(at, key, [&ours, theirs]);
        }

        if let Some(late) = rebirth {
            self.write_ttl(at, key, late.time_ms, late.expiry);
        } else if let Some(late) = self.late_write(&self.paths_of(at.site, key), [&ours, theirs]) {
            self.write_ttl(at, key, late.born_ms, late.expiry);
        }
    }

    fn late_write(&self, merged: &Paths, sides: [&Paths; 2]) -> Option<LateWrite> {
        let path = (TTL, TRACES.to_vec());
        let survivors = self.survivors(merged);
        let traces = survivors.get(&path)?;
        let deadline = survivors.get(&(TTL, Vec::new()))?.iter().map(|op| op.expiry()).max()?;

        let of_side = |side: &Paths| {
            let known = side.get(&path)?;
            let times = traces.iter().filter(|op| known.contains(&op.number)).map(|op| op.time_ms);
            let time_ms = times.max().filter(|time_ms| *time_ms >= deadline)?;
            let ttls = self.ttls(side);
            Some(LateWrite { time_ms, born_ms: birth(&ttls), expiry: expiry(&ttls) })
        };
        let late = sides.into_iter().filter_map(of_side).filter(|late| late.time_ms < late.expiry);
        late.max_by_key(|late| (late.expiry, late.time_ms))
    }

    /// The traces that count at a site.
    fn traces(&self, site: u16, key: &str) -> Vec<&Op> {
        self.surviving(site, key).remove(&(TTL, TRACES.to_vec())).unwrap_or_default()
    }

    /// A trace replaces only the one of its own site.
    fn leave_trace(&mut self, at: Place, key: &str) {
        self.push(at, key, (TTL, TRACES.to_vec()), Some(Datum::Int(0)), false);
        let (trace, earlier) = self.ops.split_last_mut().expect("pushed above");
        trace.seen.retain(|number| earlier[*number].site == at.site);
    }

    fn cancel_traces(&mut self, at: Place, key: &str) {
        let traces = self.traces(at.site, key).iter().map(|op| op.number).collect();
        self.cancel(at, key, (TTL, TRACES.to_vec()), traces);
    }

    /// The TTL of a side without data does not lengthen the life of the other side's.
    fn keep_surviving_ttl(&mut self, at: Place, key: &str, sides: [&Paths; 2]) {
        let (path, merged) = ((TTL, Vec::new()), self.ttls(&self.paths_of(at.site, key)));
        let survivors = sides.into_iter().filter(|side| self.has_data(side)).map(|side| self.ttls(side));
        let Some(survivor) = survivors.max_by_key(|ttls| expiry(ttls)) else { return };

        let deleted = sides.into_iter().find(|side| !self.has_data(side));
        if let Some(deleted) = deleted {
            let is_own = |op: &&Op| deleted.get(&path).is_none_or(|known| !known.contains(&op.number));
            if let Some(longest) = merged.iter().filter(is_own).map(Op::expiry).max() {
                let longer = merged.iter().filter(|op| op.expiry() > longest).map(|op| op.number).collect();
                return self.cancel(at, key, path, longer);
            }
        }
        if deleted.is_some() && expiry(&merged) != expiry(&survivor) || merged.is_empty() && !survivor.is_empty() {
            self.write_ttl(at, key, birth(&survivor), expiry(&survivor));
        }
    }

    fn paths_of(&self, site: u16, key: &str) -> Paths {
        self.paths(site, key).map(|(path, numbers)| (path.clone(), numbers.clone())).collect()
    }

    fn has_data(&self, paths: &Paths) -> bool {
        self.survivors(paths).keys().any(|path| path.0 != TTL)
    }

    fn ttls(&self, paths: &Paths) -> Vec<Op> {
        self.cloned_survivors(paths).remove(&(TTL, Vec::new())).unwrap_or_default()
    }

    fn cloned_survivors(&self, paths: &Paths) -> BTreeMap<Path, Vec<Op>> {
        self.survivors(paths).into_iter().map(|(path, ops)| (path, ops.into_iter().cloned().collect())).collect()
    }

    fn paths(&self, site: u16, key: &str) -> impl Iterator<Item = (&Path, &BTreeSet<usize>)> {
        self.seen.get(&site).and_then(|seen| seen.get(key)).into_iter().flatten()
    }

    fn surviving(&self, site: u16, key: &str) -> BTreeMap<Path, Vec<&Op>> {
        self.seen.get(&site).and_then(|seen| seen.get(key)).map(|paths| self.survivors(paths)).unwrap_or_default()
    }

    /// An operation counts unless a write or a removal of the same element has seen it.
    fn survivors(&self, paths: &Paths) -> BTreeMap<Path, Vec<&Op>> {
        let of_path = |(path, numbers): (&Path, &BTreeSet<usize>)| {
            let writes = || numbers.iter().map(|number| &self.ops[*number]).filter(|op| !op.is_increment);
            let counts =
                |number: &&usize| self.ops[**number].value.is_some() && !writes().any(|op| op.seen.contains(number));
            (path.clone(), numbers.iter().filter(counts).map(|number| &self.ops[*number]).collect::<Vec<_>>())
        };
        paths.iter().map(of_path).filter(|(_, ops)| !ops.is_empty()).collect()
    }

    /// The value that a site must hold, even if it has expired.
    pub fn expected(&self, site: u16, key: &str) -> Option<Value> {
        let found = self.surviving(site, key);
        let kind = found.keys().next().map(|(kind, _)| *kind).filter(|kind| *kind != TTL)?;
        let of_kind = found.iter().filter(|((other, _), _)| *other == kind);
        let mut elements: BTreeMap<_, _> = of_kind.map(|((_, name), ops)| (name.clone(), combine(ops))).collect();
        if kind == STREAM {
            let top = elements.keys().filter_map(|name| id_of_entry(name)).max();
            elements.insert(Vec::new(), Datum::LastId(top.max(last_id(&elements)).unwrap_or(0)));
        }
        let expiries = found.get(&(TTL, Vec::new())).into_iter().flatten().map(|op| op.expiry());
        Some(Value { kind, elements, expiry: expiries.max().unwrap_or(NEVER) })
    }

    /// The time of the earliest operation on a key that a peer has seen but the site has not, by one of the `authors`.
    /// The site must not expire the key after that time.
    pub fn earliest_unseen(&self, site: u16, peer: u16, key: &str, authors: &[u16]) -> u64 {
        let numbers = |site| self.paths(site, key).flat_map(|(_, numbers)| numbers).collect::<BTreeSet<_>>();
        let (own, others) = (numbers(site), numbers(peer));
        let unseen = others.difference(&own).map(|number| &self.ops[**number]);
        unseen.filter(|op| authors.contains(&op.site)).map(|op| op.time_ms).min().unwrap_or(NEVER)
    }

    fn push(&mut self, at: Place, key: &str, path: Path, value: Option<Datum>, is_increment: bool) {
        let seen = self.seen.entry(at.site).or_default().entry(key.into()).or_default().entry(path).or_default();
        let number = self.ops.len();
        self.ops.push(Op {
            number,
            site: at.site,
            time_ms: at.now_ms,
            born_ms: 0,
            value,
            is_increment,
            seen: seen.clone(),
        });
        seen.insert(number);
    }

    fn write_ttl(&mut self, at: Place, key: &str, born_ms: u64, expiry: u64) {
        self.push(at, key, (TTL, Vec::new()), Some(Datum::Expiry(expiry)), false);
        self.ops.last_mut().expect("pushed above").born_ms = born_ms;
    }

    /// Removes only some operations on an element.
    fn cancel(&mut self, at: Place, key: &str, path: Path, cancelled: BTreeSet<usize>) {
        if !cancelled.is_empty() {
            self.push(at, key, path, None, false);
            self.ops.last_mut().expect("pushed above").seen = cancelled;
        }
    }

    /// A site has removed a key, even if it had expired: by expiry, eviction or a flush.
    pub fn remove(&mut self, at: Place, key: &str) {
        let data = Vec::from_iter(self.surviving(at.site, key).into_keys().filter(|path| path.0 != TTL));
        if !data.is_empty() {
            self.cancel_traces(at, key);
        }
        data.into_iter().for_each(|path| self.push(at, key, path, None, false));
    }

    /// Collection has cancelled the TTL of a key without data.
    pub fn cancel_ttl(&mut self, at: Place, key: &str) {
        self.push(at, key, (TTL, Vec::new()), None, false);
        self.cancel_traces(at, key);
    }

    /// A site has run a command. Omit a `PFADD` that has changed no register.
    pub fn command(&mut self, at: Place, name: &str, key: &str, args: &[&str]) {
        let old = self.expected(at.site, key).filter(|old| old.expiry > at.now_ms);
        let Some(Intent { kind, is_whole, changes, mut expiry }) = intent(old.as_ref(), at, name, args) else { return };
        if old.is_none() {
            self.remove(at, key);
        }

        for path in self.surviving(at.site, key).into_keys().collect::<Vec<_>>() {
            if path.0 != TTL && (is_whole || path.0 != kind) {
                self.push(at, key, path, None, false);
            }
        }
        let mut has_written = false;
        for (element, value) in changes {
            let written = || self.surviving(at.site, key).get(&(kind, element.clone())).map(|ops| combine(ops));
            if matches!(value, Some(Datum::LastId(_))) && value == written() {
                continue;
            }
            has_written |= value.is_some();
            self.push(at, key, (kind, element), value, name.ends_with("INCRBY"));
        }

        expiry = expiry.or(old.is_none().then_some(NEVER));
        let born_ms = if old.is_some() { birth(&self.ttls(&self.paths_of(at.site, key))) } else { at.now_ms };
        expiry.into_iter().for_each(|expiry| self.write_ttl(at, key, born_ms.min(at.now_ms), expiry));

        if expiry.is_some() || self.expected(at.site, key).is_none() {
            self.cancel_traces(at, key);
        } else if has_written && self.corrections == Corrections::All {
            self.leave_trace(at, key);
        }
    }
}

impl Op {
    fn expiry(&self) -> u64 {
        if let Some(Datum::Expiry(at)) = self.value { at } else { NEVER }
    }
}

fn joined(one: &Paths, other: &Paths) -> Paths {
    let mut both = one.clone();
    other.iter().for_each(|(path, numbers)| both.entry(path.clone()).or_default().extend(numbers));
    both
}

fn expiry(ttls: &[Op]) -> u64 {
    ttls.iter().map(Op::expiry).max().unwrap_or(NEVER)
}

/// Since when one of these TTLs has always kept the key alive.
fn birth(ttls: &[Op]) -> u64 {
    let follows_gap = |time_ms: &u64| !ttls.iter().any(|other| other.born_ms < *time_ms && *time_ms < other.expiry());
    ttls.iter().map(|op| op.born_ms).filter(follows_gap).max().unwrap_or(0)
}

/// The value of an element with these surviving operations.
fn combine(ops: &[&Op]) -> Datum {
    let writes = || ops.iter().filter(|op| !op.is_increment);
    let latest = writes().max_by_key(|op| (op.time_ms, u16::MAX - op.site)).and_then(|op| op.value.clone());
    let amount =
        |op: &&Op| if let (true, Some(Datum::Int(amount))) = (op.is_increment, &op.value) { *amount } else { 0 };
    let sketch = |op: &&Op| if let Some(Datum::Sketch(elements)) = &op.value { Some(elements.clone()) } else { None };
    match (latest.unwrap_or(Datum::Int(0)), writes().map(sketch).collect::<Option<Vec<_>>>()) {
        (Datum::Int(base), _) => Datum::Int(base + ops.iter().map(amount).sum::<i64>()),
        (Datum::LastId(_), _) => {
            let id = |op: &&Op| if let Some(Datum::LastId(id)) = op.value { id } else { 0 };
            Datum::LastId(ops.iter().map(id).fold(0, u128::max))
        }
        (_, Some(sketches)) => Datum::Sketch(sketches.into_iter().flatten().collect()),
        (latest, None) => latest,
    }
}

type Changes = Vec<(Vec<u8>, Option<Datum>)>;

/// What a command means for each element.
struct Intent {
    kind: u8,
    is_whole: bool,
    changes: Changes,
    expiry: Option<u64>,
}

/// `None` if the command fails or writes nothing.
fn intent(old: Option<&Value>, at: Place, name: &str, args: &[&str]) -> Option<Intent> {
    let datum = |text: &str| Some(text.parse().map_or_else(|_| Datum::Text(text.into()), Datum::Int));
    let number = |nth: usize| args[nth].parse::<u64>().expect("a number");
    let is_whole = matches!(name, "SET" | "SETEX" | "RESTORE" | "PFADD" | "DEL");
    let kind = match name {
        "DEL" | "EXPIRE" | "PERSIST" => old?.kind,
        "SET" | "SETEX" | "PFADD" | "INCRBY" => STRING,
        _ if name.starts_with('X') => STREAM,
        _ => {
            [('H', HASH), ('S', SET), ('Z', ZSET)].into_iter().find(|of| name.starts_with(of.0)).map_or(LIST, |of| of.1)
        }
    };
    let replaces = matches!(name, "SET" | "SETEX" | "RESTORE");
    let old = old.filter(|_| !replaces);
    if old.is_some_and(|old| old.kind != kind) {
        return None;
    }
    let element =
        if kind == STRING { Vec::new() } else { args.first().map(|name| name.as_bytes().to_vec()).unwrap_or_default() };
    let present = old.and_then(|old| old.elements.get(&element));
    let row: Vec<&Vec<u8>> = old.iter().flat_map(|old| old.elements.keys()).collect();
    let insert = |index: usize, values: &[&str]| {
        let mut before = index.checked_sub(1).map(|index| row[index].clone());
        let mut place = |value: &&str| {
            let new = position(before.as_deref(), row.get(index).map(|after| after.as_slice()), at);
            (before.insert(new).clone(), datum(value))
        };
        values.iter().map(&mut place).collect()
    };
    let changes = match (name, present) {
        _ if name.starts_with('X') => stream_changes(old, at, name, args)?,
        ("DEL" | "EXPIRE", _) => Vec::new(),
        ("PERSIST", _) if old?.expiry != NEVER => Vec::new(),
        ("SET" | "SETEX", _) => vec![(element, datum(args[0]))],
        ("PFADD", None) => vec![(element, Some(Datum::Sketch([args[0].to_owned()].into())))],
        ("PFADD", Some(Datum::Sketch(known))) => {
            vec![(element, Some(Datum::Sketch(known.iter().cloned().chain([args[0].to_owned()]).collect())))]
        }
        ("INCRBY" | "HINCRBY" | "ZINCRBY", None | Some(Datum::Int(_))) | ("HSET" | "ZADD", _) => {
            vec![(element, datum(args.last()?))]
        }
        ("SADD", _) => vec![(element, datum(""))],
        ("HDEL" | "SREM" | "ZREM", Some(_)) => vec![(element, None)],
        ("LPOP", _) => vec![(row.first()?.to_vec(), None)],
        ("RPOP", _) => vec![(row.last()?.to_vec(), None)],
        ("LSET", _) => vec![(row.get(number(0) as usize)?.to_vec(), datum(args[1]))],
        ("LPUSH" | "RESTORE", _) => insert(0, args),
        ("RPUSH", _) => insert(row.len(), args),
        ("LINSERT", _) if number(0) as usize <= row.len() => insert(number(0) as usize, &args[1..]),
        _ => return None,
    };
    let expiry = match name {
        "SETEX" | "EXPIRE" => Some(at.now_ms + number(args.len() - 1)),
        _ => (replaces || name == "PERSIST").then_some(NEVER),
    };
    Some(Intent { kind, is_whole, changes, expiry })
}

fn id_of_entry(name: &[u8]) -> Option<u128> {
    Some(u128::from_be_bytes(name.strip_prefix(&[2])?.try_into().ok()?))
}

fn last_id(elements: &BTreeMap<Vec<u8>, Datum>) -> Option<u128> {
    if let Datum::LastId(id) = elements.get(&Vec::new())? { Some(*id) } else { None }
}

/// An id as Redis shows it.
pub fn id_text(id: u128) -> String {
    format!("{}-{}", id >> 64, id as u64)
}

/// What a command does to a stream. Given ids have only milliseconds.
fn stream_changes(old: Option<&Value>, at: Place, name: &str, args: &[&str]) -> Option<Changes> {
    let (number, group) = (args[0].parse::<u64>().ok(), [&[1], args[0].as_bytes()].concat());
    let (given, entry) = (number.map(|ms| u128::from(ms) << 64), |id: u128| [&[2], &id.to_be_bytes()[..]].concat());
    let ids = Vec::from_iter(old.iter().flat_map(|old| old.elements.keys()).filter_map(|name| id_of_entry(name)));
    let has_group = old.is_some_and(|old| old.elements.contains_key(&group));
    let mut last = old.and_then(|old| last_id(&old.elements)).unwrap_or(0);
    let mut changes = match name {
        "XADD" => {
            let lowest = (last + 1).max(u128::from(at.now_ms) << 64);
            let own = lowest & !0xffff | u128::from(at.site);
            last = Some(given.unwrap_or(if own < lowest { own + 0x1_0000 } else { own })).filter(|id| *id > last)?;
            vec![(entry(last), Some(Datum::Text(format!("f {}", args[1]))))]
        }
        "XSETID" if old.is_some() && given >= ids.last().copied() => {
            last = given?;
            Vec::new()
        }
        "XDEL" if ids.contains(&given?) => vec![(entry(given?), None)],
        "XTRIM" if ids.len() as u64 > number? => {
            ids.iter().rev().skip(number? as usize).map(|id| (entry(*id), None)).collect()
        }
        "XCREATE" if !has_group => vec![(group, Some(Datum::Text(String::new())))],
        "XDESTROY" if has_group => vec![(group, None)],
        _ => return None,
    };
    changes.push((Vec::new(), Some(Datum::LastId(last))));
    Some(changes)
}

/// A list position between two others. Each part is a number, a site and a revision.
fn position(before: Option<&[u8]>, after: Option<&[u8]>, at: Place) -> Vec<u8> {
    let numbers = |position: &[u8]| -> Vec<i64> {
        position.chunks(18).map(|part| i64::from_be_bytes(part[..8].try_into().expect("a part")) ^ i64::MIN).collect()
    };
    let extended = |prefix: &[u8], number: i64| {
        [prefix, &(number ^ i64::MIN).to_be_bytes(), &at.site.to_be_bytes(), &at.revision.to_be_bytes()].concat()
    };
    let now = at.now_ms.cast_signed();
    let Some(after) = after else { return extended(&[], before.map_or(now, |before| now.max(numbers(before)[0] + 1))) };
    let Some(before) = before else { return extended(&[], (-now).min(numbers(after)[0] - 1)) };
    let depth = before.len() / 18;
    if after.starts_with(before) {
        return extended(before, numbers(after)[depth] - 1);
    }
    let beside = extended(&before[..before.len() - 18], numbers(before)[depth - 1] + 1);
    if beside.as_slice() < after { beside } else { extended(before, 0) }
}
