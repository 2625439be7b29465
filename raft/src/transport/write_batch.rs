//! Collects the frames for one write to a socket. It copies short pieces together, and only refers to the others.

use std::io::{self, IoSlice};

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncWrite, AsyncWriteExt};

use crate::chain::COPIED_BYTES;

#[derive(Default)]
pub(super) struct WriteBatch {
    /// The short pieces. Its memory serves all batches of a connection.
    copied: BytesMut,
    /// Each long piece, with the length that `copied` had before it.
    shared: Vec<(usize, Bytes)>,
    bytes: usize,
}

impl WriteBatch {
    /// The size of all pieces.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Appends a piece of a frame.
    pub(super) fn add(&mut self, piece: Bytes) {
        self.bytes += piece.len();
        if piece.len() <= COPIED_BYTES {
            self.copied.extend_from_slice(&piece);
        } else {
            self.shared.push((self.copied.len(), piece));
        }
    }

    /// Writes all pieces, and empties the batch.
    pub(super) async fn write_to<W: AsyncWrite + Unpin>(&mut self, writer: &mut W) -> io::Result<()> {
        if self.shared.is_empty() {
            writer.write_all(&self.copied).await?;
        } else {
            write_all_vectored(writer, &mut self.slices()).await?;
        }

        self.copied.clear();
        self.shared.clear();
        self.bytes = 0;
        Ok(())
    }

    /// All bytes in their order. No slice is empty.
    fn slices(&self) -> Vec<IoSlice<'_>> {
        let mut slices = Vec::with_capacity(2 * self.shared.len() + 1);
        let mut start = 0;
        for (end, piece) in &self.shared {
            slices.extend([IoSlice::new(&self.copied[start..*end]), IoSlice::new(piece)]);
            start = *end;
        }
        slices.push(IoSlice::new(&self.copied[start..]));

        slices.retain(|slice| !slice.is_empty());
        slices
    }
}

async fn write_all_vectored<W: AsyncWrite + Unpin>(writer: &mut W, mut slices: &mut [IoSlice<'_>]) -> io::Result<()> {
    while !slices.is_empty() {
        let written = writer.write_vectored(slices).await?;
        if written == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        IoSlice::advance_slices(&mut slices, written);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;

    use super::*;

    #[tokio::test]
    async fn pieces_keep_their_order_through_partial_writes() {
        let long = COPIED_BYTES + 1;
        let batches: [&[usize]; 4] = [&[long, long, 3, 0, 5, long], &[], &[7, COPIED_BYTES], &[1, 3 * long, 2]];
        let (mut writer, mut reader) = tokio::io::duplex(1000);

        let write = async move {
            let mut batch = WriteBatch::default();
            let mut sent = Vec::new();
            for lengths in batches {
                for (byte, length) in (1..).zip(lengths) {
                    sent.extend(vec![byte; *length]);
                    batch.add(vec![byte; *length].into());
                }
                assert_eq!(batch.bytes(), lengths.iter().sum::<usize>());
                batch.write_to(&mut writer).await.unwrap();
            }
            sent
        };

        let mut received = Vec::new();
        let (sent, read) = tokio::join!(write, reader.read_to_end(&mut received));
        assert_eq!(read.unwrap(), sent.len());
        assert_eq!(received, sent);
    }
}
