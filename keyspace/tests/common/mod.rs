//! A single member without a group, for the tests of all families: applies entries as the log would deliver them, and
//! returns the replies. `replies.rs` has replies recorded from a real server.

#![allow(dead_code, reason = "each test binary uses its own part")]

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use bytes::{Bytes, BytesMut};
use quorate_keyspace::acl::{Definition, Named, Vocabulary};
use quorate_keyspace::entry::{encode_admitted_unit, encode_users_unit};
use quorate_keyspace::flash::{Flash, LoadLimits, MemoryStore};
use quorate_keyspace::spec::Handler;
use quorate_keyspace::{
    Admission, Args, Keyspace, LEVEL, Moment, Proto, ReplyBuf, Stamp, SweepGoal, Sweeper, UnitHead, UnitKind,
    UserChange, View, Watch, commands, encode_entry, encode_expire_unit, encode_level_unit, encode_setting_unit,
    encode_unit, snapshot::Restore,
};

/// With the environment variable `FLASH`, members move all keys to this store after each entry, and when they are
/// restored.
#[expect(clippy::disallowed_methods, reason = "no result may depend on it, which is what such a run tests")]
static FLASH: LazyLock<Option<Flash>> =
    LazyLock::new(|| std::env::var("FLASH").is_ok().then(|| Flash::new(Arc::new(MemoryStore::default()))));

/// A keyspace with its own clock.
pub struct Member {
    pub keyspace: Keyspace,
    pub now_ms: u64,
    pub seed: u64,
    pub db: u16,
    pub proto: Proto,
}

impl Default for Member {
    fn default() -> Self {
        Self::over(Keyspace::new(16, [7, 11]))
    }
}

/// Pearson's chi-square statistic for ten equally likely results. With 9 degrees of freedom, 40 has a probability of
/// one in a hundred thousand.
pub fn chi_square(seen: &BTreeMap<String, u32>) -> f64 {
    let total: u32 = seen.values().sum();
    let expected = f64::from(total) / 10.0;
    let error = |count: &u32| f64::from(*count) - expected;
    seen.values().map(|count| error(count) * error(count) / expected).sum()
}

/// Splits a line at blanks. Supports `"..."` with `\xHH`, `\n`, `\r`, `\t`, `\\` and `\"`.
pub fn words(line: &str) -> Vec<Vec<u8>> {
    // A shortcut for lines without quotes, which is much faster for long values.
    if !line.contains('"') {
        return line.as_bytes().split(u8::is_ascii_whitespace).filter(|word| !word.is_empty()).map(Vec::from).collect();
    }
    let mut words = Vec::new();
    let mut chars = line.chars().peekable();
    while let Some(first) = chars.next() {
        if first.is_ascii_whitespace() {
            continue;
        }
        let mut word = Vec::new();
        if first != '"' {
            word.extend(first.to_string().bytes());
            while let Some(c) = chars.next_if(|c| !c.is_ascii_whitespace()) {
                word.extend(c.to_string().bytes());
            }
            words.push(word);
            continue;
        }
        while let Some(c) = chars.next() {
            match c {
                '"' => break,
                '\\' => word.push(match chars.next() {
                    Some('n') => b'\n',
                    Some('r') => b'\r',
                    Some('t') => b'\t',
                    Some('x') => {
                        let digits: String = chars.by_ref().take(2).collect();
                        u8::from_str_radix(&digits, 16).expect("two hex digits")
                    }
                    Some(other) => u8::try_from(other).expect("an ASCII escape"),
                    None => panic!("escape at the end of {line}"),
                }),
                c => word.extend(c.to_string().bytes()),
            }
        }
        words.push(word);
    }
    words
}

/// Formats bytes as in the recorded replies.
pub fn shown(bytes: &[u8]) -> String {
    bytes.escape_ascii().to_string()
}

/// A unit that gives a user these rules, or removes it if there are none.
pub fn user_unit(name: &str, rules: &str) -> Bytes {
    let (mut definition, lookup) = (Definition::new(false), |_: &[u8]| Some(Named::Command));
    let vocabulary = Vocabulary { lookup: &lookup, all_channels: false };
    words(rules).iter().for_each(|rule| definition.apply(rule, vocabulary).expect("a valid rule"));
    let encoded = if rules.is_empty() { Vec::new() } else { definition.encode() };
    let change = UserChange { follows: None, replaces: false, users: vec![(name.as_bytes(), &encoded)] };
    encode_users_unit(&Admission::MEMBER, &change)
}

/// A unit of database 0 with this admission: one command, or a transaction of several.
pub fn admitted_unit(admission: &Admission<'_>, lines: &[&str]) -> Bytes {
    let commands: Vec<_> = lines.iter().map(|line| words(line)).collect();
    let kind = if lines.len() == 1 { UnitKind::Batch } else { UnitKind::Transaction };
    let head = UnitHead { kind, proto: Proto::Resp2, watches: &[] };
    encode_admitted_unit(head, admission, commands.iter().map(|args| (0, args.as_slice())))
}

impl Member {
    /// A member at the highest feature level.
    pub fn newest() -> Self {
        Self::at_level(LEVEL)
    }

    pub fn at_level(level: quorate_keyspace::Level) -> Self {
        let mut member = Self::default();
        member.apply(encode_level_unit(level));
        member
    }

    /// The admission of a user under the present version of the users.
    pub fn admission<'a>(&self, user: &'a str) -> Admission<'a> {
        Admission { user: Some(user.as_bytes()), version: self.keyspace.users().version, ..Admission::DEFAULT }
    }

    pub fn over(keyspace: Keyspace) -> Self {
        Self { keyspace, now_ms: 1_700_000_000_000, seed: 1, db: 0, proto: Proto::Resp2 }
    }

    /// The moment for reads.
    pub fn moment(&self) -> Moment {
        Moment::new(self.now_ms, self.seed)
    }

    /// Encodes a log entry with these units.
    pub fn entry(&mut self, units: &[Bytes]) -> BytesMut {
        self.seed += 1;
        let mut entry = BytesMut::new();
        encode_entry(Stamp { era: 0, time_ms: self.now_ms, seed: self.seed }, units, &mut entry);
        entry
    }

    pub fn unit(&self, kind: UnitKind, watches: &[Watch], lines: &[&str]) -> Bytes {
        let commands: Vec<Vec<Vec<u8>>> = lines.iter().map(|line| words(line)).collect();
        let head = UnitHead { kind, proto: self.proto, watches };
        encode_unit(head, commands.iter().map(|args| (self.db, args.as_slice())))
    }

    /// Applies a unit and returns its replies.
    pub fn apply(&mut self, unit: Bytes) -> String {
        let entry = self.entry(&[unit]);
        if let Some(flash) = &*FLASH {
            self.keyspace.limit_loads(flash.clone(), LoadLimits::default());
        }
        let replies = self.keyspace.apply(&entry, true).expect("an entry of ours");
        if let Some(flash) = &*FLASH {
            self.keyspace.sweep(&mut Sweeper::new(flash.clone()), SweepGoal::UnloadAll);
        }
        shown(&replies[0])
    }

    /// Runs a command like a session: reads directly, everything else through the log.
    pub fn run_args(&mut self, args: &[Vec<u8>]) -> String {
        let slices: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
        if let Ok((command, at)) = commands::lookup_full(&slices)
            && matches!(command.handler, Handler::Read(_))
        {
            let mut out = ReplyBuf::new(self.proto);
            let args = Args::new(&slices, at);
            self.keyspace.read_at(&self.moment(), self.seed, self.db, command, args, &mut out);
            return shown(&out.take());
        }
        let head = UnitHead { kind: UnitKind::Batch, proto: self.proto, watches: &[] };
        let unit = encode_unit(head, [(self.db, args)].into_iter());
        self.apply(unit)
    }

    /// Like [`Self::run_args`], for a command line.
    pub fn run(&mut self, line: &str) -> String {
        self.run_args(&words(line))
    }

    /// Runs a command line and compares its reply.
    #[track_caller]
    pub fn expect(&mut self, line: &str, reply: &str) {
        assert_eq!(self.run(line), shown(reply.as_bytes()), "reply of {line}");
    }

    /// The payload that DUMP returns.
    pub fn dump(&self, key: &str) -> Vec<u8> {
        let mut out = ReplyBuf::new(self.proto);
        let command = commands::lookup(b"dump").expect("a command");
        let args = [b"dump", key.as_bytes()];
        self.keyspace.read_at(&self.moment(), 0, self.db, command, Args::new(&args, 1), &mut out);
        let reply = out.take();
        let head = reply.iter().position(|byte| *byte == b'\n').expect("a line") + 1;
        reply[head..reply.len() - 2].to_vec()
    }

    pub fn transaction(&mut self, watches: &[Watch], lines: &[&str]) -> String {
        let unit = self.unit(UnitKind::Transaction, watches, lines);
        self.apply(unit)
    }

    pub fn watch(&self, key: &str) -> Watch {
        let revision = self.keyspace.revision_of(&self.moment(), self.db, key.as_bytes());
        Watch { db: self.db, key: Bytes::copy_from_slice(key.as_bytes()), revision }
    }

    pub fn set(&mut self, name: &str, value: i64) {
        let unit = encode_setting_unit(name, value);
        self.apply(unit);
    }

    /// Removes expired keys like the leader's active expiry.
    pub fn expire_due(&mut self, limit: usize) -> usize {
        let due = self.keyspace.due(self.now_ms, limit);
        let keys: Vec<(u16, &[u8])> = due.iter().map(|(db, key)| (*db, &key[..])).collect();
        self.apply(encode_expire_unit(keys.into_iter()));
        due.len()
    }

    /// Another member, restored from this one's snapshot.
    pub fn restored(&self) -> Self {
        let view = self.keyspace.view();
        let keyspace = Keyspace::from_view(&restore(&view));
        Self { keyspace, ..*self }
    }
}

/// Encodes and decodes a view.
pub fn restore(view: &View) -> View {
    restore_to(view, FLASH.as_ref())
}

/// Encodes and decodes a view, with or without flash.
pub fn restore_to(view: &View, flash: Option<&Flash>) -> View {
    let mut restore = Restore::new(&view.header()).expect("our own header");
    if let Some(flash) = flash {
        restore = restore.with_flash(flash.clone());
    }
    for (chunk, _) in view.chunks() {
        let mut bytes = Vec::new();
        view.encode(chunk, &mut bytes);
        restore.add(chunk, &bytes).expect("our own chunk");
    }
    restore.finish().expect("all chunks")
}

/// Ids and digests of all chunks, equal on members with the same content.
pub fn fingerprint(view: &View) -> Vec<(u128, u128)> {
    view.chunks().map(|(chunk, _)| (chunk, view.digest(chunk))).collect()
}
