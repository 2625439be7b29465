//! Reads a key with its value, and sends the value in one piece or in several.
//!
//! Each piece of a collection is a valid value of the same type, with some of the elements. The functions that read a
//! value leave its last piece unsent, so that a value of one piece needs only one command.

use quorate_keyspace::export::knows_module;

use super::codes::{opcode, value_type};
use super::fields::Field::{self, DecimalScore, Fixed, Number, Text};
use super::fields::{DOUBLE, NUMBER_32, NUMBER_64, STREAM_ID, TIME};
use super::{MOST_NAMED, Parsed, Reader, Rest, Value, ValueState, invalid};
use crate::error::shown;
use crate::input::{Sink, Source};
use crate::stream::BATCH_BYTES;

/// The fields of a type of value.
struct Layout {
    /// The fields with which each piece begins.
    start: &'static [Field],
    /// The fields of each element. Empty unless a count and that many elements follow the start.
    element: &'static [Field],
}

impl Layout {
    /// For a type that has its own function to read it.
    const IRREGULAR: Self = Self::whole(&[]);

    /// A value that cannot be cut.
    const fn whole(start: &'static [Field]) -> Self {
        Self { start, element: &[] }
    }

    /// A count, and that many elements.
    const fn of_elements(element: &'static [Field]) -> Self {
        Self { start: &[], element }
    }
}

impl<S: Source, K: Sink> Reader<'_, S, K> {
    /// Reads the rest of a record that begins with this type, and sends the commands that create its key.
    pub(super) async fn key_and_value(&mut self, rdb_type: u8, expiry_ms: Option<u64>) -> Parsed {
        let Some(layout) = self.layout_of(rdb_type) else { return self.reject_type(rdb_type).await };
        let key = self.string().await?;
        self.key = Some(key.clone());

        // The payload begins with the type.
        self.piece = match rdb_type {
            value_type::ARRAY => {
                self.leave_out(&key, "arrays")?;
                return self.skip_array().await;
            }
            value_type::MODULE => {
                let module = self.number().await?;
                if !knows_module(module) {
                    let kind =
                        "values of modules other than JSON documents of version 2 or later and Redis' Bloom filters";
                    self.leave_out(&key, kind)?;
                    return self.skip_module_fields().await;
                }
                [&[rdb_type, NUMBER_64][..], &module.to_be_bytes()].concat()
            }
            value_type::HASH_TTLS_PRERELEASE if !self.is_valkey() => start_as_released(value_type::HASH_TTLS),
            value_type::HASH_TTLS_LISTPACK_PRERELEASE => start_as_released(value_type::HASH_TTLS_LISTPACK),
            _ => vec![rdb_type],
        };

        let has_expired = expiry_ms.zip(self.options.now_ms).is_some_and(|(expiry_ms, now_ms)| expiry_ms <= now_ms);
        let state = if has_expired { ValueState::Omitted } else { ValueState::Unsent };
        let mut value = Value { key, expiry: expiry_ms.unwrap_or(0).to_string(), state };

        self.fields(layout.start).await?;
        match rdb_type {
            value_type::STRING => self.string_value(&mut value).await?,
            value_type::MODULE => while self.module_field().await? {},
            _ if value_type::has_template(rdb_type) => self.hash_with_template(&mut value, rdb_type).await?,
            _ if !layout.element.is_empty() => self.elements(&mut value, layout.element).await?,
            _ => {}
        }
        self.send_piece(&mut value, Rest::None).await?;

        self.summary.keys += u64::from(value.state != ValueState::Omitted);
        self.summary.expired += u64::from(has_expired);
        Ok(())
    }

    /// Returns the fields of a type, or `None` if the file's version lacks that type.
    fn layout_of(&self, rdb_type: u8) -> Option<Layout> {
        use super::codes::value_type::*;

        Some(match rdb_type {
            STRING | MODULE => Layout::IRREGULAR,
            LIST | SET | LIST_QUICKLIST => Layout::of_elements(&[Text]),
            LIST_QUICKLIST_2 => Layout::of_elements(&[Number, Text]),
            ZSET => Layout::of_elements(&[Text, DecimalScore]),
            ZSET_2 => Layout::of_elements(&[Text, DOUBLE]),
            HASH | STREAM | STREAM_2 | STREAM_3 => Layout::of_elements(&[Text, Text]),
            HASH_ZIPMAP | LIST_ZIPLIST | SET_INTSET | ZSET_ZIPLIST | HASH_ZIPLIST => Layout::whole(&[Text]),
            HASH_LISTPACK | ZSET_LISTPACK | SET_LISTPACK => Layout::whole(&[Text]),
            VALKEY_HASH_TTLS if self.is_valkey() => Layout::of_elements(&[Text, Text, TIME]),

            // Only Redis has the remaining types.
            _ if self.is_valkey() => return None,
            HASH_TTLS_PRERELEASE => Layout::of_elements(&[Number, Text, Text]),
            HASH_TTLS_LISTPACK_PRERELEASE => Layout::whole(&[Text]),
            HASH_TTLS => Layout { start: &[TIME], element: &[Number, Text, Text] },
            HASH_TTLS_LISTPACK => Layout::whole(&[TIME, Text]),
            STREAM_4 | STREAM_5 => Layout::of_elements(&[Text, Text]),
            ARRAY => Layout::IRREGULAR,
            _ if has_template(rdb_type) && self.has_templates() => Layout::IRREGULAR,
            _ => return None,
        })
    }

    /// Fails with the reason why a record that begins with this byte cannot be read.
    async fn reject_type(&mut self, code: u8) -> Parsed {
        match code {
            value_type::MODULE_PRERELEASE | opcode::LIBRARY_PRERELEASE if !self.is_valkey() => {
                invalid(format!("type {code} is that of a release candidate of Redis"))
            }
            opcode::RAM_LRU => {
                invalid("opcode 107 of Redis Enterprise (RAM LRU) is not supported: export the database again")
            }
            // Redis may still add types and opcodes to its newest versions.
            _ if self.has_templates() => {
                let is_type = code < opcode::LOWEST;
                if is_type {
                    self.key = self.string().await.ok();
                }
                let what = if is_type { "type" } else { "opcode" };
                invalid(format!(
                    "{what} {code} of RDB version {} is not supported: it needs a later version of Quorate",
                    self.version
                ))
            }
            _ => invalid(format!("the type or opcode {code} is unknown, or the file is damaged")),
        }
    }

    /// Sends the piece that was read, and empties it.
    pub(super) async fn send_piece(&mut self, value: &mut Value, rest: Rest) -> Parsed {
        let piece = std::mem::take(&mut self.piece);
        let Value { key, expiry, state } = &*value;
        match (*state, rest) {
            (ValueState::Omitted, _) => return Ok(()),
            (ValueState::Unsent, Rest::None) => return self.command(&[b"LOAD", key, expiry.as_bytes(), &piece]).await,
            // A value of several pieces begins empty, and gets its expiry at the end.
            (ValueState::Unsent, Rest::Follows) => self.command(&[b"LOAD", key, b"0", b""]).await?,
            (ValueState::Begun, _) => {}
        }

        if !piece.is_empty() {
            self.command(&[b"EXTEND", key, &piece]).await?;
        }
        if rest == Rest::None && expiry != "0" {
            self.command(&[b"PEXPIREAT", key, expiry.as_bytes()]).await?;
        }
        value.state = ValueState::Begun;
        Ok(())
    }

    /// Reads the elements of a collection, each with these fields. The piece has the type and the start of the value.
    async fn elements(&mut self, value: &mut Value, element: &[Field]) -> Parsed {
        let start = self.piece.clone();
        let rdb_type = start[0];
        let is_stream = value_type::is_stream(rdb_type);

        let mut left = self.number().await?;
        // Like Redis, skip an empty collection.
        if left == 0 && !is_stream {
            value.state = ValueState::Omitted;
        }

        loop {
            // Each piece repeats the start, and has its own count. That is filled in when the piece is full.
            self.piece = [&start[..], &[NUMBER_32, 0, 0, 0, 0]].concat();
            let expanded_before = self.expanded_bytes;
            let mut count = 0u32;
            while left > 0 && self.piece.len() + self.expanded_bytes - expanded_before < BATCH_BYTES {
                self.fields(element).await?;
                left -= 1;
                count += 1;
            }
            self.piece[start.len() + 1..][..4].copy_from_slice(&count.to_be_bytes());

            if left == 0 {
                return if is_stream { self.rest_of_stream(rdb_type).await } else { Ok(()) };
            }
            self.send_piece(value, Rest::Follows).await?;
        }
    }

    /// Reads the fields that follow the entries of a stream. They belong to its last piece.
    async fn rest_of_stream(&mut self, rdb_type: u8) -> Parsed {
        // The length and the last id. Later types add the first id, the highest deleted id and the count of additions.
        self.fields(if rdb_type == value_type::STREAM { &[Number; 3] } else { &[Number; 8] }).await?;

        for _ in 0..self.number().await? {
            self.consumer_group(rdb_type).await?;
        }

        // The producers, whose ids let XADD detect duplicates, between two settings and two counters.
        if rdb_type >= value_type::STREAM_4 {
            self.fields(&[Number; 2]).await?;
            for _ in 0..self.number().await? {
                self.fields(&[Text]).await?;
                self.repeated(&[Text, Number, Number]).await?;
                self.ignore("producers of streams");
            }
            self.fields(&[Number; 2]).await?;
        }
        Ok(())
    }

    /// Reads one consumer group of a stream of this type.
    async fn consumer_group(&mut self, rdb_type: u8) -> Parsed {
        // Its name and its last id. Later types add the count of entries that it has read.
        self.fields(&[Text, Number, Number]).await?;
        if rdb_type != value_type::STREAM {
            self.number().await?;
        }

        // Its pending entries, each with the time and the count of its deliveries.
        self.repeated(&[STREAM_ID, TIME, Number]).await?;

        // Its consumers, each with a name, one or two times, and pending entries.
        for _ in 0..self.number().await? {
            self.fields(if rdb_type < value_type::STREAM_3 { &[Text, TIME] } else { &[Text, TIME, TIME] }).await?;
            self.repeated(&[STREAM_ID]).await?;
        }

        // The pending entries that no consumer owns.
        if rdb_type == value_type::STREAM_5 {
            self.repeated(&[STREAM_ID]).await?;
        }
        Ok(())
    }

    /// Counts a key whose value is of an unsupported `kind`. Fails unless the options allow leaving it out.
    fn leave_out(&mut self, key: &[u8], kind: &str) -> Parsed {
        if !self.options.skips_unsupported {
            return invalid(format!("{kind} are not supported: pass --skip-unsupported to leave out such keys"));
        }

        self.summary.skipped += 1;
        if self.summary.skipped_keys.len() < MOST_NAMED {
            self.summary.skipped_keys.push(shown(key));
        }
        Ok(())
    }

    async fn skip_array(&mut self) -> Parsed {
        let count = self.number().await?;
        let has_insert_index = self.number().await? != 0;
        if has_insert_index {
            self.number().await?;
        }

        // Each element has an index, a tag and a value.
        for _ in 0..count {
            self.number().await?;
            let is_number = matches!(self.number().await?, 1 | 2);
            self.fields(if is_number { &[Fixed(8)] } else { &[Text] }).await?;
            self.piece.clear();
        }
        Ok(())
    }
}

/// Returns the start of a payload of this type, for a hash that a release candidate of Redis 7.4 has written. Such a
/// hash lacks the time to which the TTLs of its fields are relative.
fn start_as_released(released_type: u8) -> Vec<u8> {
    [&[released_type][..], &1u64.to_le_bytes()].concat()
}
