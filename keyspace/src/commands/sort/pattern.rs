//! The patterns of BY and GET, which find a value for each element.

use std::cell::RefCell;

use crate::base::meter::cost;
use crate::base::read_keys::ReadKeys;
use crate::cx::{ReadCx, WriteCx};
use crate::item::Item;
use crate::types::hash::commands::live::Live;
use crate::types::hash::{Hash, HashRef};
use crate::types::string::Str;
use crate::types::value::Variant;

/// The keyspace, as SORT reads it for its elements.
pub(super) trait Source {
    /// The item of a key.
    fn item(&self, key: &[u8]) -> Option<&Item>;

    /// The value of a field, if it has not expired.
    fn field<'s>(&'s self, hash: HashRef<'s>, name: &[u8]) -> Option<&'s [u8]>;

    /// Whether a script calls the command.
    fn in_script(&self) -> bool;
}

impl Source for ReadCx<'_> {
    fn item(&self, key: &[u8]) -> Option<&Item> {
        self.get(key)
    }

    fn field<'s>(&'s self, hash: HashRef<'s>, name: &[u8]) -> Option<&'s [u8]> {
        Live::of(self, hash).get(name).map(|entry| entry.value)
    }

    fn in_script(&self) -> bool {
        self.in_script()
    }
}

impl Source for WriteCx<'_> {
    fn item(&self, key: &[u8]) -> Option<&Item> {
        self.get(key)
    }

    fn field<'s>(&'s self, hash: HashRef<'s>, name: &[u8]) -> Option<&'s [u8]> {
        hash.get(name, self.now_ms()).map(|entry| entry.value)
    }

    fn in_script(&self) -> bool {
        self.in_script()
    }
}

/// A source that lists the keys which SORT looks up.
pub(super) struct Listing<'l> {
    pub(super) cx: &'l ReadCx<'l>,
    pub(super) keys: RefCell<&'l mut ReadKeys>,
}

impl Source for Listing<'_> {
    fn item(&self, key: &[u8]) -> Option<&Item> {
        let mut keys = self.keys.borrow_mut();
        keys.add(self.cx.db(), key);

        // Once the list is given up, the result no longer matters.
        keys.keys().and_then(|_| self.cx.get(key))
    }

    fn field<'s>(&'s self, hash: HashRef<'s>, name: &[u8]) -> Option<&'s [u8]> {
        self.cx.field(hash, name)
    }

    fn in_script(&self) -> bool {
        self.cx.in_script()
    }
}

/// A pattern of BY or GET.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pattern<'p> {
    /// `#`: the element itself.
    Element,
    /// Without a `*`, which finds nothing.
    Constant,
    /// A key whose name contains the element: a string, or a field of a hash.
    Key { before: &'p [u8], behind: &'p [u8], field: Option<&'p [u8]> },
}

impl<'p> Pattern<'p> {
    pub(super) fn new(text: &'p [u8]) -> Self {
        let Some(star) = text.iter().position(|byte| *byte == b'*') else {
            return if text == b"#" { Self::Element } else { Self::Constant };
        };
        let (before, behind) = (&text[..star], &text[star + 1..]);
        // An arrow at the end belongs to the name of the key.
        let arrow = behind.windows(2).position(|two| two == b"->").filter(|at| at + 2 < behind.len());
        match arrow {
            Some(at) => Self::Key { before, behind: &behind[..at], field: Some(&behind[at + 2..]) },
            None => Self::Key { before, behind, field: None },
        }
    }

    /// The price of [`Pattern::find`].
    pub(super) fn cost(&self) -> u64 {
        match self {
            Self::Key { before, behind, field } => {
                2 * cost::FIND + cost::key(before.len() + behind.len() + field.map_or(0, <[u8]>::len))
            }
            _ => cost::SCAN,
        }
    }

    /// The value for an element, unless the pattern stands for the element itself.
    pub(super) fn find<'s>(&self, source: &'s impl Source, element: &[u8]) -> Option<Str<'s>> {
        let Self::Key { before, behind, field } = self else { return None };
        let item = source.item(&[before, element, behind].concat())?;
        match field {
            Some(field) => source.field(Hash::from_ref(item.value())?, field).map(Str::Flat),
            None => item.as_str()?.readable().ok(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_arrow_leads_to_a_field() {
        let key = |before, behind, field| Pattern::Key { before, behind, field };
        for (text, pattern) in [
            ("#", Pattern::Element),
            ("nosort", Pattern::Constant),
            ("w_*", key(&b"w_"[..], &b""[..], None)),
            ("*:a->b", key(b"", b":a", Some(&b"b"[..]))),
            ("a->*", key(b"a->", b"", None)),
            ("*->", key(b"", b"->", None)),
            ("*->a->b*", key(b"", b"", Some(b"a->b*"))),
        ] {
            assert_eq!(Pattern::new(text.as_bytes()), pattern, "{text}");
        }
    }
}
