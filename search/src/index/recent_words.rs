//! A cache of the numbers of a field's short words.
//!
//! A search in the ordered map of words follows a pointer for each comparison, and would take most of the time of
//! indexing. The cache finds a word in one line of the CPU's cache. Words that collide only cost that search.

/// The words that one bucket holds.
const WAYS: usize = 4;
/// These take 1 MB.
const MAX_BUCKETS: usize = 16 << 10;

/// The bytes of a word, zeros, and its length plus one. No word has only zeros.
type Key = [u8; 12];
type Bucket = [(Key, u32); WAYS];

#[derive(Clone, Default)]
pub(super) struct RecentWords {
    /// Their number is 0 or a power of two.
    buckets: Vec<Bucket>,
}

/// `None` for a long word.
#[inline]
fn key_of(word: &[u8]) -> Option<Key> {
    let mut key = Key::default();
    let (length, bytes) = key.split_last_mut()?;
    bytes.get_mut(..word.len())?.copy_from_slice(word);
    *length = word.len() as u8 + 1;
    Some(key)
}

impl RecentWords {
    #[inline]
    fn bucket_of(&self, key: &Key) -> usize {
        xxhash_rust::xxh3::xxh3_64(key) as usize & self.buckets.len().wrapping_sub(1)
    }

    #[inline]
    pub(super) fn get(&self, word: &[u8]) -> Option<u32> {
        let key = key_of(word)?;
        let bucket = self.buckets.get(self.bucket_of(&key))?;
        bucket.iter().find(|(own, _)| *own == key).map(|(_, number)| *number)
    }

    /// Adds a word that it lacks, in place of the oldest one of its bucket. It grows with the field's `vocabulary`.
    pub(super) fn insert(&mut self, word: &[u8], number: u32, vocabulary: usize) {
        let Some(key) = key_of(word) else { return };

        let buckets = (2 * vocabulary / WAYS).next_power_of_two().min(MAX_BUCKETS);
        if self.buckets.len() < buckets {
            self.buckets = vec![Bucket::default(); buckets];
        }

        let at = self.bucket_of(&key);
        self.buckets[at].rotate_right(1);
        self.buckets[at][0] = (key, number);
    }

    pub(super) fn bytes(&self) -> usize {
        self.buckets.len() * size_of::<Bucket>()
    }
}
