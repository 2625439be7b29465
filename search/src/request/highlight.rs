//! The options `HIGHLIGHT` and `SUMMARIZE` of FT.SEARCH.

use quorate_keyspace::{Args, CmdError};

use super::options::{self, MAX_FIELDS};
use crate::highlight::{Style, Summary, Tags};

/// One occurrence of an option.
#[derive(Debug)]
struct Rule<T> {
    /// The fields that it names. Without any, it applies to all text fields.
    fields: Vec<Vec<u8>>,
    settings: T,
}

/// The settings for a field: those of the last rule that names it, or else of the last one that names none.
fn settings_for<'a, T>(rules: &'a [Rule<T>], names: &[&[u8]]) -> Option<&'a T> {
    let naming = rules.iter().rfind(|rule| rule.fields.iter().any(|own| names.contains(&&own[..])));
    naming.or_else(|| rules.iter().rfind(|rule| rule.fields.is_empty())).map(|rule| &rule.settings)
}

fn fields(args: &mut Args<'_>, option: &str) -> Result<Vec<Vec<u8>>, CmdError> {
    let names = if args.keyword("fields") { options::list(args, option, MAX_FIELDS)? } else { &[] };
    Ok(names.iter().map(|name| options::property(name)).collect())
}

#[derive(Debug, Default)]
pub(crate) struct Highlighting {
    tags: Vec<Rule<Tags>>,
    summaries: Vec<Rule<Summary>>,
}

impl Highlighting {
    /// Parses the arguments after `HIGHLIGHT`.
    pub(super) fn parse_highlight(&mut self, args: &mut Args<'_>) -> Result<(), CmdError> {
        let fields = fields(args, "HIGHLIGHT")?;
        let mut settings = Tags { opening: b"<b>".to_vec(), closing: b"</b>".to_vec() };
        while args.keyword("tags") {
            settings.opening = options::value(args, "HIGHLIGHT")?.to_vec();
            settings.closing = options::value(args, "HIGHLIGHT")?.to_vec();
        }

        self.tags.push(Rule { fields, settings });
        Ok(())
    }

    /// Parses the arguments after `SUMMARIZE`.
    pub(super) fn parse_summarize(&mut self, args: &mut Args<'_>) -> Result<(), CmdError> {
        let fields = fields(args, "SUMMARIZE")?;
        let mut settings = Summary { fragments: 3, context_words: 20, separator: b"... ".to_vec() };
        loop {
            if args.keyword("frags") {
                settings.fragments = options::count(args, "SUMMARIZE")?;
            } else if args.keyword("len") {
                settings.context_words = options::count(args, "SUMMARIZE")?;
            } else if args.keyword("separator") {
                settings.separator = options::value(args, "SUMMARIZE")?.to_vec();
            } else {
                break;
            }
        }

        self.summaries.push(Rule { fields, settings });
        Ok(())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.tags.is_empty() && self.summaries.is_empty()
    }

    /// The fields after `FIELDS`.
    pub(crate) fn named_fields(&self) -> impl Iterator<Item = &Vec<u8>> {
        self.tags.iter().flat_map(|rule| &rule.fields).chain(self.summaries.iter().flat_map(|rule| &rule.fields))
    }

    /// The style of the field that has these names. `None` if it stays as it is.
    pub(crate) fn style_of(&self, names: &[&[u8]]) -> Option<Style<'_>> {
        let style = Style { tags: settings_for(&self.tags, names), summary: settings_for(&self.summaries, names) };
        (style.tags.is_some() || style.summary.is_some()).then_some(style)
    }
}
