//! The keyed hash that determines the order of keys, the slots of keys, and the random numbers of an entry.
//!
//! Invariant: these algorithms never change, because members of different builds must agree on every bit.

use siphasher::sip::SipHasher13;

/// Number of slots per database, as in Redis Cluster.
pub const SLOTS: usize = 16384;

/// SipHash-1-3 with the group's secret seed: clients cannot provoke collisions, and all members agree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hasher {
    seed: [u64; 2],
}

impl Hasher {
    /// Creates a hasher with this seed.
    pub const fn new(seed: [u64; 2]) -> Self {
        Self { seed }
    }

    /// The seed, for the header of a view. It is a secret of the group.
    pub fn seed(&self) -> [u64; 2] {
        self.seed
    }

    /// The upper 32 bits of the hash, which order a trie.
    pub fn hash(&self, key: &[u8]) -> u32 {
        (self.whole(key) >> 32) as u32
    }

    /// All 64 bits, which identify the value of a key.
    pub(crate) fn whole(&self, key: &[u8]) -> u64 {
        SipHasher13::new_with_keys(self.seed[0], self.seed[1]).hash(key)
    }
}

/// CRC16 (XMODEM), which Redis Cluster uses for slots. Table `n` has the CRC of each byte that `n` zeros follow.
const fn crc_tables() -> [[u16; 256]; 4] {
    let mut tables = [[0; 256]; 4];
    let mut byte = 0;
    while byte < 256 {
        let mut crc = (byte as u16) << 8;
        let mut bit = 0;
        while bit < 8 * tables.len() {
            crc = if crc & 0x8000 != 0 { (crc << 1) ^ 0x1021 } else { crc << 1 };
            tables[bit / 8][byte] = crc;
            bit += 1;
        }
        byte += 1;
    }
    tables
}

static CRC16: [[u16; 256]; 4] = crc_tables();

/// Takes four bytes at a time, because their look-ups don't wait for each other.
#[inline]
fn crc16(bytes: &[u8]) -> u16 {
    let of = |byte: u8, zeros: usize| CRC16[zeros][usize::from(byte)];
    let (words, rest) = bytes.as_chunks();
    let crc = words.iter().fold(0, |crc: u16, &[first, second, third, fourth]| {
        let [high, low] = crc.to_be_bytes();
        of(first ^ high, 3) ^ of(second ^ low, 2) ^ of(third, 1) ^ of(fourth, 0)
    });
    rest.iter().fold(crc, |crc, byte| (crc << 8) ^ of((crc >> 8) as u8 ^ byte, 0))
}

/// Whether a key contains `{`. Looks at eight bytes at a time.
#[inline]
fn has_brace(key: &[u8]) -> bool {
    const ONES: u64 = u64::from_le_bytes([1; 8]);
    let in_word = |word: &[u8; 8]| {
        let zero_at_braces = u64::from_le_bytes(*word) ^ (ONES * u64::from(b'{'));
        zero_at_braces.wrapping_sub(ONES) & !zero_at_braces & (ONES << 7) != 0
    };
    match key.last_chunk() {
        Some(last) => in_word(last) || key.as_chunks().0.iter().any(in_word),
        None => key.contains(&b'{'),
    }
}

/// The non-empty `{tag}` of a key.
fn tag_of(key: &[u8]) -> Option<&[u8]> {
    let rest = &key[key.iter().position(|byte| *byte == b'{')? + 1..];
    let close = rest.iter().position(|byte| *byte == b'}')?;
    (close > 0).then(|| &rest[..close])
}

/// The slot of a key. If the key contains a non-empty `{tag}`, only the tag counts.
pub fn slot_of(key: &[u8]) -> u16 {
    crc16(if has_brace(key) { tag_of(key).unwrap_or(key) } else { key }) & (SLOTS as u16 - 1)
}

/// Random numbers that all members share: SplitMix64, seeded by an entry (for a write) or by the engine (for a read).
#[derive(Clone, Debug)]
pub struct Rng(u64);

impl Rng {
    /// Creates a generator with this seed.
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// Returns 64 random bits.
    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a number below `bound`, which must not be 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        // The upper half of a 128-bit product, with a negligible bias of bound / 2^64.
        ((u128::from(self.next_u64()) * u128::from(bound)) >> 64) as u64
    }
}

/// MurmurHash64A, which HyperLogLogs and Bloom filters share with Redis.
pub(crate) fn murmur(bytes: &[u8], seed: u64) -> u64 {
    const FACTOR: u64 = 0xc6a4_a793_5bd1_e995;
    let (words, rest) = bytes.as_chunks::<8>();
    let mut hash = seed ^ (bytes.len() as u64).wrapping_mul(FACTOR);
    for word in words {
        let word = u64::from_le_bytes(*word).wrapping_mul(FACTOR);
        hash = (hash ^ (word ^ word >> 47).wrapping_mul(FACTOR)).wrapping_mul(FACTOR);
    }
    if !rest.is_empty() {
        let mut last = [0; 8];
        last[..rest.len()].copy_from_slice(rest);
        hash = (hash ^ u64::from_le_bytes(last)).wrapping_mul(FACTOR);
    }
    hash = (hash ^ hash >> 47).wrapping_mul(FACTOR);
    hash ^ hash >> 47
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_are_those_of_redis_cluster() {
        // CLUSTER KEYSLOT of a real server.
        for (key, slot) in [
            ("foo", 12182),
            ("{foo}bar", 12182),
            ("somekey", 11058),
            ("foo{hash_tag}", 2515),
            ("bar{hash_tag}", 2515),
            ("", 0),
            ("foo{}{bar}", 8363),
            ("foo{{bar}}zap", 4015),
            ("foo{bar}{zap}", 5061),
        ] {
            assert_eq!(slot_of(key.as_bytes()), slot, "slot of {key:?}");
        }
    }

    #[test]
    fn a_brace_is_found_at_any_position() {
        for (length, filler) in (0..30).flat_map(|length| [0, b'z', b'|', 0xfb, 0xff].map(|filler| (length, filler))) {
            let key = vec![filler; length];
            assert!(!has_brace(&key), "{key:?}");
            for at in 0..length {
                assert!(has_brace(&[&key[..at], b"{", &key[at + 1..]].concat()), "{key:?} at {at}");
            }
        }
    }

    #[test]
    fn the_crc_of_any_length_is_that_of_its_definition() {
        let shift = |crc: u16, _| if crc & 0x8000 != 0 { (crc << 1) ^ 0x1021 } else { crc << 1 };
        let mut rng = Rng::new(1);
        for length in 0..500 {
            let bytes: Vec<_> = (0..length).map(|_| rng.next_u64() as u8).collect();
            assert_eq!(
                crc16(&bytes),
                bytes.iter().fold(0, |crc, byte| (0..8).fold(crc ^ u16::from(*byte) << 8, shift))
            );
        }
    }

    #[test]
    fn the_hash_never_changes() {
        // Frozen: another value would reorder every database on disk.
        assert_eq!(Hasher::new([0, 0]).hash(b""), 0xd1fb_a762);
        let mut rng = Rng::new(1);
        assert_eq!(rng.next_u64(), 0x910a_2dec_8902_5cc1);
    }
}
