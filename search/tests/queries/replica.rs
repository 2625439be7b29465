//! A keyspace with its indexes.

use bytes::{Bytes, BytesMut};
use quorate_keyspace::{
    CmdError, Keyspace, LEVEL, Level, Proto, ReplyBuf, Stamp, UnitHead, UnitKind, View, encode_create_unit,
    encode_entry_at, encode_level_unit, encode_unit,
};
use quorate_search::{Answer, Budget, Compaction, Indexes, Limits, Request};

pub struct NoLimits;

impl Limits for NoLimits {
    fn check(&self) -> Result<(), CmdError> {
        Ok(())
    }

    fn reserve(&self, _bytes: usize) -> Result<(), CmdError> {
        Ok(())
    }
}

/// Splits a command at its spaces, except between single quotes.
pub fn words(line: &str) -> Vec<Vec<u8>> {
    let pieces = line.split('\'').enumerate();
    let words =
        pieces.flat_map(|(at, piece)| if at % 2 == 1 { vec![piece] } else { piece.split_whitespace().collect() });
    words.map(Vec::from).collect()
}

/// The numbers and strings of a RESP2 reply, without its structure.
fn flatten(reply: &[u8]) -> Vec<String> {
    let text = String::from_utf8_lossy(reply);
    let mut lines = text.split_terminator("\r\n");
    let mut values = Vec::new();
    while let Some(line) = lines.next() {
        match line.split_at(1) {
            ("*", _) => {}
            ("$", "-1") => values.push("nil".to_owned()),
            ("$", _) => values.push(lines.next().unwrap().to_owned()),
            (_, value) => values.push(value.to_owned()),
        }
    }
    values
}

pub struct Replica {
    pub keyspace: Keyspace,
    pub indexes: Indexes,
    pub now_ms: u64,
    /// The bytes by which a step may grow the indexes.
    pub room: u64,
}

impl Replica {
    pub fn with(commands: &[&str]) -> Self {
        Self::at_level(LEVEL, commands)
    }

    pub fn at_level(level: Level, commands: &[&str]) -> Self {
        let mut replica = Self {
            keyspace: Keyspace::new(2, [1, 2]),
            indexes: Indexes::default(),
            now_ms: 1_700_000_000_000,
            room: u64::MAX,
        };
        replica.apply(&[encode_create_unit(2, [1, 2]), encode_level_unit(level)]);
        for command in commands {
            replica.write(&words(command));
        }
        replica
    }

    fn apply(&mut self, units: &[Bytes]) -> Vec<Bytes> {
        let mut entry = BytesMut::new();
        encode_entry_at(self.keyspace.level(), Stamp { era: 0, time_ms: self.now_ms, seed: 7 }, units, &mut entry);
        self.keyspace.apply(&entry, true).unwrap()
    }

    pub fn try_write(&mut self, command: &[Vec<u8>]) -> Result<String, String> {
        let head = UnitHead { kind: UnitKind::Batch, proto: Proto::Resp2, watches: &[] };
        let reply = self.apply(&[encode_unit(head, [(0, command)].into_iter())]).remove(0);
        let text = flatten(&reply).join(" ");
        if reply.starts_with(b"-") { Err(text) } else { Ok(text) }
    }

    pub fn write(&mut self, command: &[Vec<u8>]) {
        self.try_write(command).unwrap();
    }

    /// Applies the changes to the indexes, as a step of the indexer does.
    pub fn step(&mut self) -> View {
        let mut prefixes = None;
        loop {
            let changes = self.keyspace.take_index_changes(prefixes);
            prefixes = self.indexes.apply(&changes, |grown| grown < self.room);
            if prefixes.is_none() {
                self.indexes.compact(Compaction::Lazy);
                return changes.view;
            }
        }
    }

    pub fn catch_up(&mut self) -> View {
        let view = self.step();
        while self.indexes.needs_rescan() {
            self.indexes.rescan(&view, 1);
        }
        view
    }

    pub fn query_within(&mut self, command: &[Vec<u8>], limits: &dyn Limits) -> Result<Vec<String>, CmdError> {
        let view = self.catch_up();
        let budget = Budget::new(limits);
        let request = Request::parse(&command.iter().map(Vec::as_slice).collect::<Vec<_>>(), None)?;

        let sent = self.indexes.answer(&view, &request, &budget)?.encode();
        let answers = vec![Answer::decode(&sent).unwrap()];
        assert!(Answer::are_complete(&answers));

        let mut out = ReplyBuf::new(Proto::Resp2);
        request.merge(answers, &budget)?.write(&mut out);
        Ok(flatten(out.bytes()))
    }

    /// The reply or the error of FT.SEARCH, as one line. The query may have single quotes.
    pub fn search(&mut self, index: &str, query: &str, options: &str) -> String {
        let command = [words(&format!("FT.SEARCH {index}")), vec![query.into()], words(options)].concat();
        self.query_within(&command, &NoLimits).map_or_else(|error| format!("-{error}"), |reply| reply.join(" "))
    }

    /// The reply or the error, as one line.
    pub fn ask(&mut self, command: &str) -> String {
        self.query_within(&words(command), &NoLimits).map_or_else(|error| format!("-{error}"), |reply| reply.join(" "))
    }
}
