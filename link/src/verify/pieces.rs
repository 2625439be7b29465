//! Divides a large value into *pieces*: reads that have the same reply on both sides if the values are equal. DUMP
//! would block the source for seconds.
//!
//! The lengths of both values must be equal, too, because the pieces cover only the elements of the source.

use crate::connection::{Connection, Reply};
use crate::error::Result;
use crate::key_reads::{Access, ask_for_key};

/// The size of a reply at which pieces stop growing.
const PIECE_BYTES: usize = 256 << 10;
/// The most elements in a piece of a collection.
const MOST_ELEMENTS: usize = 2048;

/// The type of a value, and where its next piece begins.
enum Place {
    String(usize),
    List(usize),
    /// The start for XRANGE.
    Stream(Vec<u8>),
    /// The cursor of a scan.
    Hash(Vec<u8>),
    Set(Vec<u8>),
    SortedSet(Vec<u8>),
}

/// The remaining pieces of one value.
pub(super) struct Pieces<'a> {
    key: &'a [u8],
    length: usize,
    /// `None` at the end.
    place: Option<Place>,
    /// The number of elements in the next piece of a collection.
    count: usize,
}

fn word(number: usize) -> Vec<u8> {
    number.to_string().into_bytes()
}

fn bytes_of(reply: &Reply) -> usize {
    reply.bytes().len() + reply.items().iter().map(bytes_of).sum::<usize>()
}

impl<'a> Pieces<'a> {
    /// `None` for a type that cannot be read in pieces.
    pub(super) fn of(key: &'a [u8], type_name: &str, length: usize) -> Option<Self> {
        let place = match type_name {
            "string" => Place::String(0),
            "list" => Place::List(0),
            "stream" => Place::Stream(b"-".to_vec()),
            "hash" => Place::Hash(word(0)),
            "set" => Place::Set(word(0)),
            "zset" => Place::SortedSet(word(0)),
            _ => return None,
        };
        Some(Self { key, length, place: Some(place), count: 1 })
    }

    /// Returns the next piece. The caller must pass the source's reply to [`Pieces::advance`].
    pub(super) async fn next(&mut self, source: &mut Connection, access: Access) -> Result<Option<Vec<Vec<u8>>>> {
        loop {
            let (scan, read, step, cursor) = match &self.place {
                None => return Ok(None),
                Some(Place::String(at)) => return Ok(Some(self.range("GETRANGE", *at, PIECE_BYTES))),
                Some(Place::List(at)) => return Ok(Some(self.range("LRANGE", *at, self.count))),
                Some(Place::Stream(start)) => {
                    return Ok(Some(
                        self.call("XRANGE", [start.clone(), "+".into(), "COUNT".into(), word(self.count)]),
                    ));
                }
                Some(Place::Hash(cursor)) => ("HSCAN", "HMGET", 2, cursor),
                Some(Place::Set(cursor)) => ("SSCAN", "SMISMEMBER", 1, cursor),
                Some(Place::SortedSet(cursor)) => ("ZSCAN", "ZMSCORE", 2, cursor),
            };

            let request = self.call(scan, [cursor.clone(), "COUNT".into(), word(self.count)]);
            let page = ask_for_key(source, &request, access).await?;
            let [next, elements] = page.items() else {
                // The key has changed its type or has moved, so the replies to this piece differ.
                self.place = None;
                return Ok(Some(request));
            };

            self.place.take_if(|_| next.text() == "0");
            if let Some(Place::Hash(cursor) | Place::Set(cursor) | Place::SortedSet(cursor)) = &mut self.place {
                *cursor = next.bytes().to_vec();
            }
            self.resize(elements);
            if !elements.items().is_empty() {
                let names = elements.items().iter().step_by(step).map(|name| name.bytes().to_vec());
                return Ok(Some(self.call(read, names)));
            }
        }
    }

    /// Moves behind the last piece, to which the source has sent this reply.
    pub(super) fn advance(&mut self, reply: &Reply) {
        self.place = match self.place.take() {
            Some(Place::String(at)) => Some(at + PIECE_BYTES).filter(|at| *at < self.length).map(Place::String),
            Some(Place::List(at)) => Some(at + self.count).filter(|at| *at < self.length).map(Place::List),
            Some(Place::Stream(_)) => {
                let last_id = reply.items().last().and_then(|entry| entry.items().first());
                last_id.map(|id| Place::Stream([b"(", id.bytes()].concat()))
            }
            scanned => return self.place = scanned,
        };
        self.resize(reply);
    }

    fn resize(&mut self, reply: &Reply) {
        let count = if bytes_of(reply) < PIECE_BYTES { 2 * self.count } else { self.count / 2 };
        self.count = count.clamp(1, MOST_ELEMENTS);
    }

    fn range(&self, name: &str, start: usize, count: usize) -> Vec<Vec<u8>> {
        self.call(name, [word(start), word(start + count - 1)])
    }

    fn call(&self, name: &str, arguments: impl IntoIterator<Item = Vec<u8>>) -> Vec<Vec<u8>> {
        [name.into(), self.key.to_vec()].into_iter().chain(arguments).collect()
    }
}

/// Whether two replies to a piece are equal. Servers write one score in different ways.
pub(super) fn are_equal(piece: &[Vec<u8>], one: &Reply, other: &Reply) -> bool {
    let scores = |reply: &Reply| Vec::from_iter(reply.items().iter().map(|score| score.text().parse::<f64>().ok()));
    if piece[0] == b"ZMSCORE" { scores(one) == scores(other) } else { one == other }
}
