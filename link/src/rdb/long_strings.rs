//! Reads the value of a string key. A long one is sent block by block with SETRANGE, so it is never in memory whole.

use quorate_keyspace::rdb::decompress_start;

use super::fields::StringHead;
use super::{Parsed, Reader, Rest, Value, ValueState, invalid};
use crate::input::{Sink, Source};
use crate::stream::BATCH_BYTES;

/// The part of a long string that one command writes. It is more than LZF refers back.
const BLOCK_BYTES: usize = 16 << 10;
static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

impl<S: Source, K: Sink> Reader<'_, S, K> {
    /// Reads a short string into the piece, or sends a long one.
    pub(super) async fn string_value(&mut self, value: &mut Value) -> Parsed {
        let head = self.string_head().await?;
        let (mut unread_bytes, length) = match head {
            StringHead::Plain { length } if length > BATCH_BYTES => (length, length),
            StringHead::Compressed { stored_bytes, length } if length > BATCH_BYTES => (stored_bytes, length),
            short => return self.string_body(short).await.map(drop),
        };

        // An empty piece creates the key.
        self.piece.clear();
        self.send_piece(value, Rest::Follows).await?;

        // `decoded` has the bytes of the string from `offset` on.
        let mut decoded = Vec::new();
        let mut offset = 0;
        while unread_bytes > 0 {
            let stored = self.input.peek(unread_bytes.min(BLOCK_BYTES)).await?;
            let used_bytes = decode_start(head, stored, &mut decoded);
            unread_bytes -= used_bytes;

            let is_at_end = unread_bytes == 0;
            let decoded_end = offset + decoded.len();
            let has_wrong_length = if is_at_end { decoded_end != length } else { decoded_end > length };
            if used_bytes == 0 || has_wrong_length {
                return invalid("a compressed string is damaged");
            }

            // The bytes were only peeked at, and the checksum needs them.
            self.bytes(used_bytes).await?;
            self.piece.clear();

            // The last complete block stays, because later compressed bytes may refer to it.
            let whole_blocks = decoded.len() / BLOCK_BYTES;
            let ready_bytes = if is_at_end { decoded.len() } else { whole_blocks.saturating_sub(1) * BLOCK_BYTES };
            for block in decoded[..ready_bytes].chunks(BLOCK_BYTES) {
                if value.state != ValueState::Omitted {
                    let rest = if offset + block.len() == length { Rest::None } else { Rest::Follows };
                    self.send_block(&value.key, offset, block, rest).await?;
                }
                offset += block.len();
            }
            decoded.drain(..ready_bytes);
        }
        Ok(())
    }

    /// Writes a block at this offset of a string. It omits the zeros at both ends, so that a sparse string stays
    /// sparse.
    async fn send_block(&mut self, key: &[u8], offset: usize, block: &[u8], rest: Rest) -> Parsed {
        if rest == Rest::Follows && block == &ZEROS[..block.len()] {
            return Ok(());
        }

        let is_set = |byte: &u8| *byte != 0;
        let last = match rest {
            Rest::Follows => block.iter().rposition(is_set).unwrap_or(block.len() - 1),
            // The last byte sets the length of the string, even if it is zero.
            Rest::None => block.len() - 1,
        };
        let first = block.iter().position(is_set).unwrap_or(last);
        self.command(&[b"SETRANGE", key, (offset + first).to_string().as_bytes(), &block[first..=last]]).await
    }
}

/// Decodes as much of `stored` as possible, and appends it to `decoded`. Returns the number of stored bytes that it has
/// used, which is 0 if they are damaged.
fn decode_start(head: StringHead, stored: &[u8], decoded: &mut Vec<u8>) -> usize {
    if let StringHead::Compressed { .. } = head {
        return decompress_start(stored, decoded).unwrap_or(0);
    }
    decoded.extend_from_slice(stored);
    stored.len()
}
