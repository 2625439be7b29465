//! A reply that is built as a tree, for FT.INFO and FT.PROFILE.

use quorate_keyspace::{Proto, ReplyBuf};

/// A part of a reply.
pub(super) enum Part {
    Text(Vec<u8>),
    Count(u64),
    Number(f64),
    List(Vec<Part>),
    Map(Vec<(&'static str, Part)>),
    /// A field of the schema: its attributes with values, and those without.
    Field(Vec<(&'static str, Part)>, Vec<&'static str>),
}

pub(super) fn text(text: impl AsRef<[u8]>) -> Part {
    Part::Text(text.as_ref().to_vec())
}

impl Part {
    pub(super) fn write(self, out: &mut ReplyBuf) {
        match self {
            Self::Text(text) => out.bulk(&text),
            Self::Count(count) => out.int(count as i64),
            Self::Number(number) => out.double(number),
            Self::List(parts) => {
                out.array(parts.len());
                parts.into_iter().for_each(|part| part.write(out));
            }
            Self::Map(pairs) => {
                out.map(pairs.len());
                for (name, part) in pairs {
                    out.simple(name);
                    part.write(out);
                }
            }
            Self::Field(mut pairs, flags) if out.proto() == Proto::Resp3 => {
                pairs.push(("flags", Self::List(flags.into_iter().map(text).collect())));
                Self::Map(pairs).write(out);
            }
            Self::Field(pairs, flags) => {
                let flat = pairs.into_iter().flat_map(|(name, part)| [text(name), part]);
                Self::List(flat.chain(flags.into_iter().map(text)).collect()).write(out);
            }
        }
    }
}
