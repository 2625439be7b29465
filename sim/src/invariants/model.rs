//! The model of an object as a Redis user expects it: the specification for the linearizability check.
//!
//! A key with a TTL may vanish at any moment, because clocks are deliberately wrong; `expiry.rs` checks the exact
//! times. Once gone, it stays gone until it is written again.

use std::collections::BTreeMap;

use crate::record::history::{Act, Cmd, Op, Outcome, Ret};

/// A text, represented by its hash and length.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Text {
    hash: u64,
    len: u64,
}

impl Text {
    const EMPTY: Text = Text { hash: 0xcbf2_9ce4_8422_2325, len: 0 };

    fn of(text: &str) -> Self {
        Self::EMPTY.then(text)
    }

    /// Appends a text.
    fn then(mut self, text: &str) -> Self {
        // A polynomial in `BASE`, so that it does not matter where a text is split, and eight bytes take one step.
        const BASE: u64 = 0x9e37_79b9_7f4a_7c15;
        let extend = |hash: u64, byte: &u8| hash.wrapping_mul(BASE).wrapping_add(u64::from(*byte));
        let (words, rest) = text.as_bytes().as_chunks::<8>();
        for word in words {
            let shifted = self.hash.wrapping_mul(const { BASE.wrapping_pow(8) });
            self.hash = shifted.wrapping_add(word.iter().fold(0, extend));
        }
        self.hash = rest.iter().fold(self.hash, extend);
        self.len += text.len() as u64;
        self
    }
}

/// The value of a key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum KeyState {
    Absent,
    Text { text: Text, expires: bool },
    Number(i64),
    Hash(BTreeMap<u8, Text>),
}

/// The state of an object.
pub type State = Vec<KeyState>;

pub const MAX_KEYS: usize = 3;

pub fn empty() -> State {
    vec![KeyState::Absent; MAX_KEYS]
}

/// The possible states after the operation, starting from `state`. Empty if the operation cannot have happened here.
pub fn step(state: &State, op: &Op) -> Vec<State> {
    let rets = match &op.outcome {
        Outcome::Done(rets) => Some(&rets[..]),
        Outcome::Unknown(_) => None,
        // No effect at any time. The caller has removed these.
        Outcome::Aborted | Outcome::Failed(_) => return vec![state.clone()],
    };
    let mut states = vec![state.clone()];
    if let Some((key, held)) = &op.watched {
        states = states.iter().flat_map(|state| run(state, &Cmd { key: *key, act: Act::Get }, Some(held))).collect();
    }
    for (at, cmd) in op.cmds.iter().enumerate() {
        let ret = rets.map(|rets| &rets[at]);
        states = states.iter().flat_map(|state| run(state, cmd, ret)).collect();
    }
    states
}

fn run(state: &State, cmd: &Cmd, ret: Option<&Ret>) -> Vec<State> {
    let key = usize::from(cmd.key);
    let mut out = Vec::new();
    let mut attempt = |held: &KeyState| {
        let (after, answer) = act(held, &cmd.act);
        if ret.is_none_or(|ret| answer.fits(ret)) {
            let mut state = state.clone();
            state[key] = after;
            out.push(state);
        }
    };
    attempt(&state[key]);
    if matches!(state[key], KeyState::Text { expires: true, .. }) {
        attempt(&KeyState::Absent);
    }
    out
}

enum Answer {
    Nil,
    Done,
    Int(i64),
    Text(Text),
    /// A TTL: any number that is not negative.
    Left,
}

impl Answer {
    fn fits(&self, ret: &Ret) -> bool {
        match (self, ret) {
            (Answer::Nil, Ret::Nil) | (Answer::Done, Ret::Done) => true,
            (Answer::Int(expected), Ret::Int(found)) => expected == found,
            (Answer::Text(expected), Ret::Text(found)) => *expected == Text::of(found),
            (Answer::Left, Ret::Int(found)) => *found >= 0,
            _ => false,
        }
    }
}

fn shown(held: &KeyState) -> Answer {
    match held {
        KeyState::Text { text, .. } => Answer::Text(*text),
        KeyState::Number(n) => Answer::Text(Text::of(&n.to_string())),
        KeyState::Absent | KeyState::Hash(_) => Answer::Nil,
    }
}

fn fresh(text: &str, expires: bool) -> KeyState {
    KeyState::Text { text: Text::of(text), expires }
}

fn act(held: &KeyState, act: &Act) -> (KeyState, Answer) {
    match act {
        Act::Get => (held.clone(), shown(held)),
        Act::Set(v) => (fresh(v, false), Answer::Done),
        Act::SetPx(v, _) | Act::SetPxAt(v, _) => (fresh(v, true), Answer::Done),
        Act::SetNx(v) => match held {
            KeyState::Absent => (fresh(v, false), Answer::Done),
            held => (held.clone(), Answer::Nil),
        },
        Act::SetXx(v) => match held {
            KeyState::Absent => (KeyState::Absent, Answer::Nil),
            _ => (fresh(v, false), Answer::Done),
        },
        Act::GetSet(v) => (fresh(v, false), shown(held)),
        Act::Append(v) => {
            let (text, expires) = match held {
                KeyState::Text { text, expires } => (text.then(v), *expires),
                _ => (Text::of(v), false),
            };
            (KeyState::Text { text, expires }, Answer::Int(text.len as i64))
        }
        Act::Del => (KeyState::Absent, Answer::Int(i64::from(*held != KeyState::Absent))),
        Act::Incr(n) => {
            let before = if let KeyState::Number(before) = held { *before } else { 0 };
            (KeyState::Number(before + n), Answer::Int(before + n))
        }
        Act::Pttl => {
            let answer = match held {
                KeyState::Absent => Answer::Int(-2),
                KeyState::Text { expires: true, .. } => Answer::Left,
                _ => Answer::Int(-1),
            };
            (held.clone(), answer)
        }
        Act::Listed(_) => (held.clone(), Answer::Int(i64::from(*held != KeyState::Absent))),
        Act::HSet(..) | Act::HGet(_) | Act::HDel(_) => hash(held, act),
    }
}

fn hash(held: &KeyState, act: &Act) -> (KeyState, Answer) {
    let mut fields = if let KeyState::Hash(fields) = held { fields.clone() } else { BTreeMap::new() };
    let answer = match act {
        Act::HSet(f, v) => Answer::Int(i64::from(fields.insert(*f, Text::of(v)).is_none())),
        Act::HGet(f) => fields.get(f).map_or(Answer::Nil, |text| Answer::Text(*text)),
        Act::HDel(f) => Answer::Int(i64::from(fields.remove(f).is_some())),
        _ => Answer::Nil,
    };
    (if fields.is_empty() { KeyState::Absent } else { KeyState::Hash(fields) }, answer)
}
