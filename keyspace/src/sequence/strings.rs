//! Pages of byte strings, as lists hold them.

use std::borrow::Cow;

use super::page::{Page, StoredPage};
use super::rules::PAGE_WEIGHT;
use crate::base::buffer;
use crate::base::number::INT_LEN;
use crate::base::relocate::relocate_field;
use crate::rdb::Text;

/// A page of byte strings, in the encoding of listpacks.
///
/// Each element has its length on both sides. So both ends of a page are equally near: a pop at the end does not read
/// the page from its start.
///
/// Ids, URLs and JSON documents in one list tend to begin alike, so a page stores the common prefix of its strings
/// once.
/// Invariant: the prefix only saves memory. It can differ between members, so weights and chunks never depend on it.
#[derive(Clone, Default)]
pub struct Strings {
    /// The prefix, then the elements without it. Integers have no prefix.
    bytes: Vec<u8>,
    prefix_len: u8,
    /// How often new elements have shortened the prefix.
    shortenings: u8,
    len: u32,
    /// Size of the complete elements.
    weight: usize,
}

relocate_field!(Strings: Self { bytes, .. } => bytes);

/// A page looks for a common prefix when it reaches this weight. Lighter pages would save too little.
const COMPRESS_FROM: usize = PAGE_WEIGHT / 3;
/// Shortening the prefix rewrites the page. A page drops its prefix after this many times, which bounds that work.
const MAX_SHORTENINGS: u8 = 3;

/// Length of the common prefix of two strings.
fn common_len(one: &[u8], other: &[u8]) -> usize {
    if other.starts_with(one) {
        return one.len();
    }
    one.iter().zip(other).take_while(|(one, other)| one == other).count()
}

impl Strings {
    /// A page of `len` elements that [`Text::put`] has written.
    pub(crate) fn of(bytes: Vec<u8>, len: usize) -> Self {
        Self { weight: bytes.len(), bytes, len: len as u32, ..Self::default() }
    }

    fn prefix(&self) -> &[u8] {
        &self.bytes[..self.prefix_len as usize]
    }

    /// Stores the common prefix once, unless the page has a prefix already.
    fn compress(&mut self) {
        let mut strings = self.iter().filter_map(|text| if let Text::Bytes(bytes) = text { Some(bytes) } else { None });
        let Some(first) = strings.next().filter(|_| self.len > 1) else { return };
        let common = strings.try_fold(&first[..first.len().min(u8::MAX.into())], |prefix, string| {
            Some(&prefix[..common_len(prefix, string)]).filter(|prefix| !prefix.is_empty())
        });
        if let Some(prefix) = common {
            *self = Self { shortenings: 0, ..self.with_prefix(prefix) };
        }
    }

    /// A copy with another prefix, which all strings have. It is longer than the current one only if that is empty.
    fn with_prefix(&self, prefix: &[u8]) -> Self {
        let mut bytes = Vec::with_capacity(self.weight);
        bytes.extend_from_slice(prefix);
        for element in self.iter() {
            match element {
                Text::Int(_) => element,
                Text::Bytes(whole) => Text::Bytes(&whole[prefix.len()..]),
                Text::Prefixed(old, rest) => Text::Prefixed(&old[prefix.len()..], rest),
            }
            .put(&mut bytes);
        }
        // A copy, because the allocator keeps a block that shrinks by less than half.
        Self { bytes: bytes.as_slice().to_vec(), prefix_len: prefix.len() as u8, ..*self }
    }

    /// Returns the offset of the element at `at`.
    fn offset(&self, at: usize) -> usize {
        let mut rest = self.iter();
        if at < self.len() / 2 {
            (0..at).for_each(|_| _ = rest.next());
            self.bytes.len() - rest.bytes.len()
        } else {
            (at..self.len()).for_each(|_| _ = rest.next_back());
            rest.prefix.len() + rest.bytes.len()
        }
    }

    /// Inserts zeros at an offset.
    fn open(&mut self, offset: usize, size: usize) {
        let (old, new) = (self.bytes.len(), self.bytes.len() + size);
        buffer::reserve(&mut self.bytes, size);
        self.bytes.resize(new, 0);
        self.bytes.copy_within(offset..old, offset + size);
    }
}

impl Page for Strings {
    type Element<'a> = Text<'a>;
    type Iter<'a> = Iter<'a>;

    fn len(&self) -> usize {
        self.len as usize
    }

    fn weight(&self) -> usize {
        self.weight
    }

    fn saved_bytes(&self) -> usize {
        // A page keeps its prefix while it shrinks, but a load would not look for one.
        let is_compressed_by_load = self.weight >= COMPRESS_FROM && self.len > 1;
        if is_compressed_by_load { self.weight.saturating_sub(self.bytes.len()) } else { 0 }
    }

    fn weight_of(element: Text<'_>) -> usize {
        element.size()
    }

    fn iter(&self) -> Iter<'_> {
        let (prefix, bytes) = self.bytes.split_at(self.prefix_len as usize);
        Iter { prefix, bytes, len: self.len as usize }
    }

    fn insert(&mut self, at: usize, element: Text<'_>) {
        let rest = match element {
            Text::Bytes(whole) if self.prefix_len > 0 => {
                let common = common_len(self.prefix(), whole);
                if common < self.prefix().len() {
                    let kept = if self.shortenings < MAX_SHORTENINGS { common } else { 0 };
                    *self = Self { shortenings: self.shortenings + 1, ..self.with_prefix(&whole[..kept]) };
                }
                Text::Bytes(&whole[self.prefix().len()..])
            }
            Text::Prefixed(..) if self.prefix_len > 0 => {
                return self.insert(at, Text::Bytes(&element.bytes(&mut [0; INT_LEN])));
            }
            _ => element,
        };
        let (offset, size, was_light) = (self.offset(at), rest.size(), self.weight < COMPRESS_FROM);
        self.open(offset, size);
        rest.put(&mut &mut self.bytes[offset..offset + size]);
        self.len += 1;
        self.weight += element.size();
        if was_light && self.weight >= COMPRESS_FROM {
            self.compress();
        }
    }

    fn remove(&mut self, at: usize) {
        let mut rest = self.iter();
        let weight = rest.nth(at).map_or(0, Text::size);
        let end = self.bytes.len() - rest.bytes.len();
        self.bytes.drain(self.offset(at)..end);
        self.len -= 1;
        self.weight -= weight;
    }

    fn split_off(&mut self, at: usize) -> Self {
        // Weigh the shorter side: most calls take a few elements from an end.
        let weight = match at < self.len() / 2 {
            true => self.weight - self.iter().take(at).map(Text::size).sum::<usize>(),
            false => self.iter().rev().take(self.len() - at).map(Text::size).sum(),
        };
        let offset = self.offset(at);
        let bytes = [self.prefix(), &self.bytes[offset..]].concat();
        let rest = Self { bytes, len: self.len - at as u32, weight, ..*self };
        self.bytes.truncate(offset);
        self.bytes.shrink_to_fit();
        self.len = at as u32;
        self.weight -= weight;
        rest
    }

    fn append(&mut self, next: &Self) {
        if self.prefix() != next.prefix() {
            return next.iter().for_each(|element| self.insert(self.len(), element));
        }
        let (offset, elements) = (self.bytes.len(), next.iter().bytes);
        self.open(offset, elements.len());
        self.bytes[offset..].copy_from_slice(elements);
        self.len += next.len;
        self.weight += next.weight;
    }

    fn retain(&mut self, from: usize, mut keep: impl FnMut(Text<'_>) -> bool) {
        let old = self.split_off(from);
        let mut rest = old.iter();
        let mut before = rest.bytes;
        self.bytes.reserve_exact(before.len());
        while let Some(element) = rest.next() {
            if keep(element) {
                self.bytes.extend_from_slice(&before[..before.len() - rest.bytes.len()]);
                self.len += 1;
                self.weight += element.size();
            }
            before = rest.bytes;
        }
        self.bytes.shrink_to_fit();
    }
}

impl StoredPage for Strings {
    const KIND: u8 = 3;

    fn bytes(&self) -> Cow<'_, [u8]> {
        if self.prefix_len == 0 { Cow::Borrowed(&self.bytes) } else { self.with_prefix(&[]).bytes.into() }
    }

    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (mut rest, mut len) = (bytes, 0);
        while !rest.is_empty() {
            rest = Text::check_first(rest)?.1;
            len += 1;
        }
        let mut page = Self::of(bytes.to_vec(), len);
        if page.weight >= COMPRESS_FROM {
            page.compress();
        }
        Some(page)
    }
}

/// An iterator over the strings of a page.
#[derive(Clone)]
pub struct Iter<'a> {
    prefix: &'a [u8],
    bytes: &'a [u8],
    len: usize,
}

impl<'a> Iter<'a> {
    /// Adds the prefix to a stored element.
    fn complete(&self, stored: Text<'a>) -> Text<'a> {
        match stored {
            Text::Bytes(rest) if !self.prefix.is_empty() => Text::Prefixed(self.prefix, rest),
            _ => stored,
        }
    }
}

impl<'a> Iterator for Iter<'a> {
    type Item = Text<'a>;

    #[inline]
    fn next(&mut self) -> Option<Text<'a>> {
        self.len = self.len.checked_sub(1)?;
        let (first, rest) = Text::split_first(self.bytes)?;
        self.bytes = rest;
        Some(self.complete(first))
    }

    /// Skips from the nearer end.
    fn nth(&mut self, n: usize) -> Option<Text<'a>> {
        let behind = self.len.saturating_sub(n);
        if n < behind {
            (0..n).for_each(|_| _ = self.next());
        } else {
            let mut rest = self.clone();
            (0..behind).for_each(|_| _ = rest.next_back());
            *self = Self { bytes: &self.bytes[rest.bytes.len()..], len: behind, ..rest };
        }
        self.next()
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.len, Some(self.len))
    }
}

impl<'a> DoubleEndedIterator for Iter<'a> {
    #[inline]
    fn next_back(&mut self) -> Option<Text<'a>> {
        self.len = self.len.checked_sub(1)?;
        let (last, rest) = Text::split_last(self.bytes)?;
        self.bytes = rest;
        Some(self.complete(last))
    }

    /// Skips from the nearer end.
    fn nth_back(&mut self, n: usize) -> Option<Text<'a>> {
        let before = self.len.saturating_sub(n);
        if n < before {
            (0..n).for_each(|_| _ = self.next_back());
        } else {
            let mut rest = self.clone();
            (0..before).for_each(|_| _ = rest.next());
            *self = Self { bytes: &self.bytes[..self.bytes.len() - rest.bytes.len()], len: before, ..rest };
        }
        self.next_back()
    }
}

impl ExactSizeIterator for Iter<'_> {}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::Index;

    use super::*;

    fn page_of(words: &[String]) -> Strings {
        let mut page = Strings::default();
        words.iter().for_each(|word| page.insert(page.len(), Text::new(word.as_bytes())));
        page
    }

    /// Checks a page against the plain encoding of its elements.
    fn check(page: &Strings, words: &[String]) {
        let texts = || words.iter().map(|word| Text::new(word.as_bytes()));
        let mut plain = Vec::new();
        texts().for_each(|text| text.put(&mut plain));
        assert_eq!((page.len(), page.weight(), &*page.bytes()), (words.len(), plain.len(), &plain[..]));
        assert!(page.saved_bytes() <= plain.len().saturating_sub(Strings::from_bytes(&plain).unwrap().bytes.len()));
        assert!(page.iter().eq(texts()) && page.iter().rev().eq(texts().rev()));
    }

    #[test]
    fn a_common_prefix_is_stored_once_also_after_a_restore() {
        let words: Vec<String> = (0..200).map(|n| format!("queue:job:{n}")).collect();
        let page = page_of(&words);
        for page in [Strings::from_bytes(&page.bytes()).unwrap(), page] {
            check(&page, &words);
            assert!(page.bytes.capacity() < page.weight() / 2);
        }
    }

    #[test]
    fn a_prefix_that_keeps_shrinking_is_dropped() {
        let words: Vec<String> = [300; 5].into_iter().chain((240..250).rev()).map(|len| "x".repeat(len)).collect();
        assert_eq!(page_of(&words[..5]).prefix_len, u8::MAX);
        let page = page_of(&words);
        check(&page, &words);
        assert_eq!(page.prefix_len, 0);
    }

    /// Mostly strings with a long prefix, whose rest can be empty or look like an integer.
    fn word() -> impl Strategy<Value = String> {
        prop_oneof![100 => "x{60}[0-9]{0,6}", 5 => "x{120,130}", 10 => "[1-9]{1,6}", 2 => "x{0,60}y?"]
    }

    proptest! {
        #[test]
        fn the_prefix_changes_neither_elements_nor_weights_nor_chunks(
            mut words in prop::collection::vec(word(), 0..50),
            others in prop::collection::vec(word(), 0..30),
            steps in prop::collection::vec((0..6, any::<Index>(), word()), 0..12),
        ) {
            let mut page = page_of(&words);
            for (step, at, word) in steps {
                let at = at.index(words.len() + 1);
                match step {
                    0 if at < words.len() => {
                        page.remove(at);
                        words.remove(at);
                    }
                    1 => check(&page.split_off(at), &words.split_off(at)),
                    2 => {
                        page.append(&page_of(&others));
                        words.extend_from_slice(&others);
                    }
                    3 => {
                        page.retain(at, |text| text.to_vec().len() != word.len());
                        let tail = words.split_off(at);
                        words.extend(tail.into_iter().filter(|other| other.len() != word.len()));
                    }
                    4 => page = Strings::from_bytes(&page.bytes()).unwrap(),
                    _ => {
                        page.insert(at, Text::new(word.as_bytes()));
                        words.insert(at, word);
                    }
                }
                check(&page, &words);
            }
        }
    }
}
