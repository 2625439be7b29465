//! The operations of clients and their replies: the input of the oracles that check the service from outside.
//!
//! Keys belong to small objects. The oracles judge all operations on one object together, single commands and
//! transactions alike; no operation touches two objects.

use std::fmt;

/// A command that lists keys, used to look for one of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Listing {
    Keys,
    Scan,
}

/// One command on one key of an object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Act {
    Get,
    Set(String),
    SetPx(String, u64),
    /// Expires at this time, in milliseconds since 1970.
    SetPxAt(String, u64),
    SetNx(String),
    SetXx(String),
    GetSet(String),
    Append(String),
    Del,
    Incr(i64),
    Pttl,
    /// Whether a listing contains the key.
    Listed(Listing),
    HSet(u8, String),
    HGet(u8),
    HDel(u8),
}

impl Act {
    pub fn is_read(&self) -> bool {
        matches!(self, Act::Get | Act::Pttl | Act::Listed(_) | Act::HGet(_))
    }

    /// The unique text that the command writes.
    pub fn token(&self) -> Option<&str> {
        match self {
            Act::Set(t) | Act::SetPx(t, _) | Act::SetPxAt(t, _) | Act::SetNx(t) | Act::SetXx(t) => Some(t),
            Act::GetSet(t) | Act::Append(t) | Act::HSet(_, t) => Some(t),
            _ => None,
        }
    }

    pub fn command(&self, key: &str) -> Vec<String> {
        let words = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect();
        let field = |field: &u8| format!("f{field}");
        match self {
            Act::Get => words(&["GET", key]),
            Act::Set(v) => words(&["SET", key, v]),
            Act::SetPx(v, ms) => words(&["SET", key, v, "PX", &ms.to_string()]),
            Act::SetPxAt(v, at) => words(&["SET", key, v, "PXAT", &at.to_string()]),
            Act::SetNx(v) => words(&["SET", key, v, "NX"]),
            Act::SetXx(v) => words(&["SET", key, v, "XX"]),
            Act::GetSet(v) => words(&["GETSET", key, v]),
            Act::Append(v) => words(&["APPEND", key, v]),
            Act::Del => words(&["DEL", key]),
            Act::Incr(n) => words(&["INCRBY", key, &n.to_string()]),
            Act::Pttl => words(&["PTTL", key]),
            Act::Listed(Listing::Keys) => words(&["KEYS", key]),
            Act::Listed(Listing::Scan) => words(&["SCAN", "0", "MATCH", key, "COUNT", "1000000"]),
            Act::HSet(f, v) => words(&["HSET", key, &field(f), v]),
            Act::HGet(f) => words(&["HGET", key, &field(f)]),
            Act::HDel(f) => words(&["HDEL", key, &field(f)]),
        }
    }
}

/// A command and its key within the object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cmd {
    pub key: u8,
    pub act: Act,
}

/// The reply to a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ret {
    Nil,
    Done,
    Int(i64),
    Text(String),
}

/// The outcome of an operation as its client knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It was executed; one reply per command.
    Done(Vec<Ret>),
    /// EXEC returned null: nothing was executed.
    Aborted,
    /// The server reported that nothing was executed.
    Failed(String),
    /// It may or may not have been executed, or may still be.
    Unknown(String),
}

/// A script that runs the commands of an operation (`workloads/scripts.rs`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Script {
    /// The command that runs it, and that command's first argument.
    pub call: (&'static str, String),
    /// It never ends by itself, so that it changes nothing.
    pub endless: bool,
}

/// An operation: one command, or a transaction.
#[derive(Clone, Debug)]
pub struct Op {
    pub client: usize,
    pub machine: usize,
    pub object: usize,
    pub cmds: Vec<Cmd>,
    /// The transaction ran only if this key still had this value.
    pub watched: Option<(u8, Ret)>,
    pub transaction: bool,
    /// What the client sent instead of MULTI and EXEC.
    pub script: Option<Script>,
    /// Nanoseconds of simulated time.
    pub call: u64,
    pub ret: u64,
    pub outcome: Outcome,
}

impl Op {
    pub fn is_read(&self) -> bool {
        self.cmds.iter().all(|cmd| cmd.act.is_read())
    }
}

/// The object with too many keys for the linearizability search; the serializability check covers it.
pub const WIDE: usize = 10;

pub fn key_name(object: usize, key: u8) -> String {
    format!("o{object}:{}", char::from(b'a' + key))
}

fn short(text: &str) -> String {
    let count = text.chars().count();
    if count <= 24 {
        return text.to_owned();
    }
    let tail: String = text.chars().skip(count - 20).collect();
    format!("..{tail}")
}

impl fmt::Display for Ret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Ret::Nil => f.write_str("nil"),
            Ret::Done => f.write_str("OK"),
            Ret::Int(n) => write!(f, "{n}"),
            Ret::Text(text) => f.write_str(&short(text)),
        }
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Outcome::Done(rets) => {
                let rets: Vec<String> = rets.iter().map(Ret::to_string).collect();
                f.write_str(&rets.join(", "))
            }
            Outcome::Aborted => f.write_str("aborted"),
            Outcome::Failed(why) => write!(f, "failed ({why})"),
            Outcome::Unknown(why) => write!(f, "unknown ({why})"),
        }
    }
}

impl fmt::Display for Op {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cmds = self.cmds.iter().map(|cmd| cmd.act.command(&key_name(self.object, cmd.key)).join(" "));
        let text = cmds.collect::<Vec<_>>().join("; ");
        match &self.script {
            Some(Script { call: (command, _), endless }) => {
                write!(f, "{command} [{text}]{}", if *endless { " without end" } else { "" })?;
            }
            None if self.transaction => write!(f, "MULTI {text} EXEC")?,
            None => f.write_str(&text)?,
        }
        if let Some((key, held)) = &self.watched {
            write!(f, " if {} = {held}", key_name(self.object, *key))?;
        }
        write!(f, " -> {} (machine {}, asked at {:.4})", self.outcome, self.machine, self.call as f64 / 1e9)
    }
}
