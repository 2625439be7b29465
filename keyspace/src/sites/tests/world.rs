//! Keyspaces that exchange pages as a script says. After each step, the site must equal the oracle.
//!
//! | step | meaning |
//! |---|---|
//! | `1 SET k a` | a command of the [oracle](super::oracle) |
//! | `1 GET k x=1`, `1 TTL k 9` | checks the elements, or the remaining time |
//! | `1 > 2` | exchanges the lists, sends a complete round, and lets the receiver expire and collect |
//! | `all`, `all STEP` | every site sends to every other, and then takes the step |
//! | `1 send 2 SIZE START` | begins a round of pages with about SIZE cells, at the `cursor`, at `zero` or as the `next` one |
//! | `page ROUND INDEX` | delivers a page of such a round: late, repeatedly or never |
//! | `1 clean`, `1 tick`, `1 restart` | expires and collects; advances the clock; loads the site from a snapshot |
//! | `1 add 4`, `1 remove 3` | changes the list; the removed site goes on running |

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Bytes, BytesMut};

use super::oracle::{self, Corrections, Datum, Oracle, Path, Place, Seen};
use crate::rdb::Encodings;
use crate::sites::page::Version;
use crate::sites::{Contents, Kind, Page, Progress, Reply, Site, Step};
use crate::state::hidden::SHADOWS;
use crate::state::sites::shadows::cells_of;
use crate::types::string::commands::hyperloglog;
use crate::{ALL_BUCKETS, Keyspace, LEVEL, Proto, Stamp, UnitHead, UnitKind, View, bucket_of, entry, slot_of};

/// The first two share a bucket.
const KEYS: [&str; 3] = ["j", "k", "m"];

fn real(key: &str) -> String {
    if key == "m" { key.into() } else { format!("{{k}}{key}") }
}

pub(super) struct Member {
    pub(super) keyspace: Keyspace,
    pub(super) now_ms: u64,
}

impl Member {
    pub(super) fn new(seed: u16) -> Self {
        Self::at_level(seed, LEVEL)
    }

    pub(super) fn at_level(seed: u16, level: crate::Level) -> Self {
        let mut member = Self { keyspace: Keyspace::new(1, [seed.into(), 5]), now_ms: 1000 };
        member.apply(entry::encode_level_unit(level));
        member
    }

    pub(super) fn apply(&mut self, unit: Bytes) -> Bytes {
        let mut bytes = BytesMut::new();
        entry::encode_entry_at(LEVEL, Stamp { era: 0, time_ms: self.now_ms, seed: 1 }, &[unit], &mut bytes);
        self.keyspace.apply(&bytes, true).unwrap().remove(0)
    }

    pub(super) fn step(&mut self, step: &Step<'_>) -> Reply {
        Reply::decode(&self.apply(step.encode())).unwrap()
    }

    pub(super) fn run<A: AsRef<[u8]>>(&mut self, args: &[A]) -> Bytes {
        let head = UnitHead { kind: UnitKind::Batch, proto: Proto::Resp2, watches: &[] };
        self.apply(entry::encode_unit(head, [(0, args)].into_iter()))
    }

    fn contents(&self, key: &str) -> Option<Contents> {
        self.keyspace.contents(0, real(key).as_bytes())
    }

    fn has_live_ttl(&self, key: &str) -> bool {
        self.keyspace.paths(0, real(key).as_bytes()).contains(&(Kind::Expiry, Vec::new(), true))
    }

    /// A trace alone also keeps the cell of the TTL live.
    fn has_written_ttl(&self, key: &str) -> bool {
        let key = real(key);
        let shadow = self.keyspace.shadow(0, self.keyspace.place(key.as_bytes()));
        cells_of(shadow).cell(Kind::Expiry, &[]).latest().is_some()
    }

    fn list(&self) -> Vec<Site> {
        self.keyspace.sites().unwrap().list().to_vec()
    }

    fn peers(&self) -> Vec<u16> {
        self.keyspace.sites().unwrap().peers().map(|peer| peer.id).collect()
    }

    pub(super) fn progress(&self, peer: u16) -> Progress {
        let cursors = self.keyspace.sites().unwrap().cursors(peer);
        Progress::of(ALL_BUCKETS, cursors.map_or([0; 128], |all| all.map(|cursor| cursor.revision)))
    }
}

struct SentRound {
    from: u16,
    to: u16,
    pages: Vec<Page>,
    merged: BTreeSet<usize>,
    seen: Seen,
    time_ms: u64,
    next: Progress,
}

pub(super) struct World {
    sites: BTreeMap<u16, Member>,
    oracle: Oracle,
    rounds: Vec<SentRound>,
    /// Builds payloads and HyperLogLogs.
    scratch: Member,
    /// A deliberate fault of the senders: they ignore [`Page::must_wait`].
    pub(super) sends_early: bool,
}

pub(super) fn site(id: u16) -> Site {
    Site { id, name: id.to_string(), ..Site::default() }
}

impl World {
    pub(super) fn new(count: u16) -> Self {
        let (sites, oracle, rounds) = Default::default();
        let mut world = Self { sites, oracle, rounds, scratch: Member::new(9), sends_early: false };
        (1..=count).for_each(|id| world.begin(id, (1..=count).map(site).collect()));
        world
    }

    /// The sites exchange pages of the version that has these corrections.
    pub(super) fn with(mut self, corrections: Corrections) -> Self {
        self.oracle.corrections = corrections;
        self
    }

    fn begin(&mut self, own: u16, list: Vec<Site>) {
        let mut member = Member::new(own);
        assert_eq!(member.step(&Step::Begin { token: &[7; 16], own, credentials: 0, list }), Reply::Done);
        self.sites.insert(own, member);
    }

    pub(super) fn member(&mut self, id: u16) -> &mut Member {
        self.sites.get_mut(&id).unwrap()
    }

    fn place(&self, site: u16) -> Place {
        Place { site, now_ms: self.sites[&site].now_ms, revision: self.sites[&site].keyspace.revision() }
    }

    /// The oracle never forgets a removal, so this finds any resurrection.
    fn compare(&mut self, id: u16) {
        assert_eq!(self.sites[&id].keyspace.check_shadows(), Ok(()), "at site {id}");
        // Equal HyperLogLogs can have different encodings.
        let dense = |bytes: Vec<u8>| hyperloglog::union([bytes.as_slice()].into_iter()).unwrap_or(bytes);
        for key in KEYS {
            let stored = self.sites[&id].contents(key).map(|Contents { kind, elements, expiry }| {
                (kind as u8, Vec::from_iter(elements.into_iter().map(|(name, value, _)| (name, dense(value)))), expiry)
            });
            let wanted = self.oracle.expected(id, key).map(|value| {
                let mut element =
                    |(name, datum)| (if value.kind == oracle::LIST { Vec::new() } else { name }, self.bytes(datum));
                (
                    value.kind,
                    Vec::from_iter(
                        value.elements.into_iter().map(&mut element).map(|(name, bytes)| (name, dense(bytes))),
                    ),
                    value.expiry,
                )
            });
            assert!(
                stored == wanted,
                "site {id} differs from the oracle in {key}: {:.300}",
                format!("{stored:?}, {wanted:?}")
            );
        }
    }

    fn bytes(&mut self, datum: Datum) -> Vec<u8> {
        match datum {
            Datum::Int(number) => number.to_string().into(),
            Datum::Text(text) => text.into(),
            Datum::Sketch(elements) => {
                self.scratch.run(&["DEL", "m"]);
                self.scratch.run(&Vec::from_iter(["PFADD".into(), "m".into()].into_iter().chain(elements)));
                self.scratch.contents("m").unwrap().elements.remove(0).1
            }
            Datum::LastId(id) => oracle::id_text(id).into(),
            Datum::Expiry(_) => unreachable!("no element"),
        }
    }

    fn command(&mut self, id: u16, name: &str, key: &str, args: &[&str]) {
        let member = &self.sites[&id];
        let list = member.contents(key).filter(|old| old.kind == Kind::List && old.expiry > member.now_ms);
        let list = Vec::from_iter(list.into_iter().flat_map(|old| old.elements).map(|(_, value, _)| value));
        let (mut args, index) = (args.to_vec(), args.first().and_then(|index| index.parse::<usize>().ok()));
        let words = |words: &[&str]| Vec::from_iter(words.iter().map(|word| word.as_bytes().to_vec()));
        let first_equal;
        let mut line = match (name, index.and_then(|index| list.get(index))) {
            ("SETEX", _) => words(&["SET", args[0], "PX", args[1]]),
            ("EXPIRE", _) => words(&["PEXPIRE", args[0]]),
            ("XADD", _) => words(&[name, args[0], "f", args[1]]),
            ("XTRIM", _) => words(&[name, "MAXLEN", args[0]]),
            ("XCREATE", _) => words(&["XGROUP", "CREATE", args[0], "0", "MKSTREAM"]),
            ("XDESTROY", _) => words(&["XGROUP", "DESTROY", args[0]]),
            ("ZADD" | "ZINCRBY", _) => words(&[name, args[1], args[0]]),
            ("LINSERT", Some(pivot)) => {
                first_equal = list.iter().position(|element| element == pivot).unwrap().to_string();
                args[0] = &first_equal;
                words(&[name, "BEFORE", str::from_utf8(pivot).unwrap(), args[1]])
            }
            ("LINSERT", None) if index == Some(list.len()) => words(&["RPUSH", args[1]]),
            ("LINSERT", None) => return,
            ("RESTORE", _) => {
                self.scratch.run(&["DEL", "m"]);
                self.scratch.run(&[&["RPUSH", "m"], &args[..]].concat());
                let item = self.scratch.keyspace.dbs[0].iter().next().unwrap();
                vec![name.into(), "0".into(), item.dump(0, Encodings::Portable), "REPLACE".into()]
            }
            _ => words(&[&[name], &args[..]].concat()),
        };
        line.insert(1 + usize::from(line[0] == b"XGROUP"), real(key).into());
        let reply = self.member(id).run(&line);
        // The oracle knows neither the registers of a sketch, nor the highest id that this site has deleted.
        if (reply != ":0\r\n" || name != "PFADD") && !reply.ends_with(b"max_deleted_entry_id\r\n") {
            self.oracle.command(self.place(id), name, key, &args);
        }
        self.compare(id);
    }

    fn round(&self, from: u16, to: u16, since: &Progress, page_bytes: usize) -> Option<SentRound> {
        let version = match self.oracle.corrections {
            Corrections::None => Version::One,
            Corrections::WithoutLateWrites => Version::Two,
            Corrections::All => Version::Three,
        };
        let round = self.sites[&from].keyspace.round(to, &since.clone().with_version(version), page_bytes)?;
        let (next, seen) = (round.progress(), self.oracle.seen(from, &KEYS));
        Some(SentRound {
            from,
            to,
            pages: round.collect(),
            merged: BTreeSet::new(),
            seen,
            time_ms: self.sites[&from].keyspace.now_ms(),
            next,
        })
    }

    /// Causal order: a page must bring all that its sender had seen of the cells in it, and of the buckets that it
    /// completes.
    fn deliver(&mut self, round: &mut SentRound, index: usize) {
        let Page { bytes, must_wait, .. } = &round.pages[index];
        let is_early = *must_wait && (0..index).any(|earlier| !round.merged.contains(&earlier));
        if is_early && !self.sends_early {
            return;
        }
        match self.member(round.to).step(&Step::Merge { page: bytes, has_memory: true }) {
            Reply::Done => round.merged.insert(index),
            Reply::Resume(_) | Reply::OtherList | Reply::Removed => return,
            other => panic!("a page got the reply {other:?}"),
        };
        let (buckets, paths) = self.sites[&round.to].keyspace.paths_of_page(bytes).unwrap();
        self.oracle.deliver(self.place(round.to), &round.seen, round.time_ms, |key: &str, (kind, name): &Path| {
            let key = real(key).into_bytes();
            // The cell of the TTL also holds the traces.
            let name = if *kind == oracle::TTL { &[] } else { &name[..] };
            let is_listed = paths.iter().any(|path| (path.1, path.2 as u8, path.3) == (&key[..], *kind, name));
            is_listed || buckets & bucket_of(slot_of(&key)) != 0
        });
        self.compare(round.to);
    }

    fn send_all(&mut self, from: u16, to: u16) {
        if self.sites[&from].peers().contains(&to) {
            let list = self.sites[&from].list();
            if let Reply::List(list) = self.member(to).step(&Step::Hello { from, list }) {
                self.member(from).step(&Step::Hello { from: to, list });
                let since = self.sites[&to].progress(from);
                if let Some(mut round) = self.round(from, to, &since, usize::MAX) {
                    (0..round.pages.len()).for_each(|index| self.deliver(&mut round, index));
                }
            }
        }
        self.clean(to, false);
    }

    /// The leader's periodic work. `names_all`: the unit also names keys that are not due, as a late one can.
    fn clean(&mut self, id: u16, names_all: bool) {
        let member = self.member(id);
        let before = KEYS.map(|key| (member.contents(key), member.has_live_ttl(key)));
        let mut due = member.keyspace.due(member.now_ms, 100);
        let next_due = member.keyspace.next_due_ms().filter(|at_ms| *at_ms <= member.now_ms);
        assert_eq!(next_due.is_some(), !due.is_empty(), "the leader sleeps exactly while nothing is due");
        due.extend(KEYS.iter().filter(|_| names_all).flat_map(|key| [0, SHADOWS].map(|db| (db, real(key).into()))));
        member.apply(entry::encode_expire_unit(due.iter().map(|(db, key)| (*db, &key[..]))));
        let (member, at) = (&self.sites[&id], self.place(id));
        let authors = Vec::from_iter(member.list().iter().map(|site| site.id));
        for (key, (old, had_ttl)) in KEYS.into_iter().zip(before) {
            if let Some(old) = old.filter(|_| member.contents(key).is_none()) {
                let earliest =
                    |peer| self.oracle.earliest_unseen(id, peer, key, &authors).min(self.sites[&peer].now_ms);
                let horizon = member.peers().into_iter().map(earliest).fold(member.now_ms, u64::min);
                assert!(horizon >= old.expiry, "a key expired early");
                self.oracle.remove(at, key);
            }
            if had_ttl && !member.has_live_ttl(key) {
                self.oracle.cancel_ttl(at, key);
            }
        }
        self.compare(id);
    }

    pub(super) fn shown(&mut self, id: u16, key: &str) -> Vec<String> {
        let elements = self.sites[&id].contents(key).map(|contents| contents.elements).unwrap_or_default();
        let show = |(name, value, _): (Vec<u8>, Vec<u8>, u64)| {
            let value = match value.starts_with(b"HYLL") {
                true => self.member(id).run(&["PFCOUNT", &real(key)])[1..].trim_ascii_end().to_vec(),
                false => value,
            };
            let name = if name.starts_with(&[2]) { &[] } else { name.strip_prefix(&[1]).unwrap_or(&name) };
            let value = value.strip_prefix(b"f ").unwrap_or(&value);
            format!("{}={}", name.escape_ascii(), value.escape_ascii()).trim_matches('=').to_owned()
        };
        elements.into_iter().map(show).collect()
    }

    pub(super) fn step(&mut self, text: &str) {
        let words: Vec<&str> = text.split(' ').collect();
        let (id, ids) = (words[0].parse().unwrap_or(0), Vec::from_iter(self.sites.keys().copied()));
        let number = |nth: usize| words[nth].parse::<u16>().unwrap();
        match words[..] {
            ["all", ..] => {
                for (from, to) in ids.iter().flat_map(|from| ids.iter().map(move |to| (*from, *to))) {
                    if from != to {
                        self.send_all(from, to);
                    }
                }
                ids.iter().filter(|_| words.len() > 1).for_each(|id| self.step(&format!("{id}{}", &text[3..])));
            }
            ["page", _, _] if self.rounds.is_empty() => {}
            ["page", round, _] => {
                let at = round.parse::<isize>().unwrap().rem_euclid(self.rounds.len() as isize) as usize;
                let mut round = self.rounds.remove(at);
                let index = usize::from(number(2)) % round.pages.len();
                self.deliver(&mut round, index);
                self.rounds.insert(at, round);
            }
            [_, "GET", key, ref wanted @ ..] => assert_eq!(self.shown(id, key), wanted, "{text}"),
            [_, "TTL", key, wanted] => {
                let expiry = self.sites[&id].contents(key).unwrap().expiry;
                let left = if expiry == oracle::NEVER { -1 } else { (expiry - self.sites[&id].now_ms).cast_signed() };
                assert_eq!(left.to_string(), wanted, "{text}");
            }
            [_, ">", _] => self.send_all(id, number(2)),
            [_, "send", _, size, start] => {
                let (to, zero) = (number(2), Progress::of(ALL_BUCKETS, [0; 128]));
                let last = self.rounds.iter().rfind(|round| (round.from, round.to) == (id, to));
                let since = match (start, last) {
                    ("cursor", _) => self.sites[&to].progress(id),
                    ("next", Some(last)) => last.next.clone(),
                    _ => zero,
                };
                let page_bytes = (size.parse::<usize>().unwrap() - 1) * 40;
                self.rounds.extend(self.round(id, to, &since, page_bytes));
            }
            [_, "clean"] => self.clean(id, true),
            [_, "tick"] => {
                self.member(id).now_ms += 1;
                self.member(id).apply(entry::encode_ping_unit());
            }
            [_, "restart"] => {
                let packed = self.sites[&id].keyspace.pack(usize::MAX).unwrap();
                self.member(id).keyspace = Keyspace::from_view(&View::unpack(&packed).unwrap());
            }
            [_, "add", _] => match self.member(id).step(&Step::Add { site: site(number(2)), databases: 1 }) {
                Reply::List(list) => self.begin(number(2), list),
                other => panic!("{text}: {other:?}"),
            },
            [_, "remove", _] if self.sites[&id].peers().contains(&number(2)) => {
                _ = self.member(id).step(&Step::Remove(number(2)))
            }
            [_, "remove", _] => {}
            [_, name, key, ref args @ ..] => self.command(id, name, key, args),
            _ => panic!("unknown step {text}"),
        }
    }

    /// Ends all faults. Then the remaining sites must become equal and silent, with no tombstone left.
    pub(super) fn settle(&mut self) {
        let listed = self.sites.values().flat_map(Member::list);
        let removed: BTreeSet<u16> = listed.filter(|site| site.is_removed).map(|site| site.id).collect();
        let running = Vec::from_iter(self.sites.keys().copied().filter(|id| !removed.contains(id)));
        let now_ms = self.sites.values().map(|member| member.now_ms).max().unwrap();
        running.iter().for_each(|id| self.member(*id).now_ms = now_ms);
        let (mut members, mut state) = (Vec::new(), Vec::new());
        for attempt in 0.. {
            assert!(attempt < 14, "tombstones or traffic remain");
            // The operator repeats removals that did not spread.
            removed.iter().for_each(|id| self.step(&format!("{} remove {id}", running[0])));
            for (from, to) in running.iter().flat_map(|from| running.iter().map(move |to| (*from, *to))) {
                self.send_all(from, to);
            }
            // Not a site that only a removed one knew.
            let known = self.sites[&running[0]].list();
            members = running.iter().filter(|id| known.iter().any(|site| site.id == **id)).copied().collect();
            let views = || members.iter().map(|id| &self.sites[id].keyspace);
            let before = std::mem::replace(&mut state, views().map(|view| view.cells_changed_at()).collect());
            let is_due = views().any(|view| !view.due(now_ms, 1).is_empty());
            if attempt > 1 && state == before && !is_due && views().all(|view| view.site_counts().tombstones == 0) {
                break;
            }
        }
        for key in KEYS {
            let first = &self.sites[&members[0]];
            let value = first.contents(key);
            let is_equal = |id: &u16| self.oracle.expected(*id, key) == self.oracle.expected(members[0], key);
            assert!(members.iter().all(is_equal), "sites differ in {key}");
            let is_together = first.has_written_ttl(key) == value.is_some() || value.is_some() && !removed.is_empty();
            assert!(is_together, "a key and its TTL were separated");
            assert!(value.is_some() || !first.has_live_ttl(key), "a trace has outlived its key");
        }
    }
}
