//! Parses the terms that search text fields: words, phrases and patterns.

use quorate_keyspace::CmdError;
use quorate_keyspace::schema::{Definition, FieldKind};

use super::pattern::Pattern;
use super::scanner::{Scanner, length_until, unescape_punctuation};
use super::tree::{Fields, Node, TERM_BYTES};
use super::{Dialect, QueryText};
use crate::budget::Budget;
use crate::value::parse_number;
use crate::words::{self, Language, begins_with_word, lower_case, read_word};

/// Maximum number of characters of a fuzzy term.
const MAX_FUZZY_CHARACTERS: usize = 100;

pub(super) const NEEDS_INDEXEMPTY: CmdError =
    CmdError::fixed("Use `INDEXEMPTY` in field creation in order to index and query for empty strings");

/// The fields in which the words at some place of a query are searched.
pub(super) struct Scope {
    pub(super) fields: Fields,
    /// The fields in which a word also finds its stem.
    stemmed_fields: Fields,
    /// Whether the query names the fields with `@`.
    pub(super) is_named: bool,
}

impl Scope {
    /// The scope of the words without a field. As in Redis, they find their stems even in fields with `NOSTEM`.
    pub(super) fn of_query(query: &QueryText, definition: &Definition) -> Self {
        let is_searched = |at: &usize| {
            let field = &definition.fields[*at];
            let is_listed = query.default_fields.is_empty() || query.default_fields.contains(&field.name);
            is_listed && matches!(field.kind, FieldKind::Text { .. })
        };
        let fields: Fields = (0..definition.fields.len()).filter(is_searched).collect();
        Self { stemmed_fields: fields.clone(), fields, is_named: false }
    }

    /// The part of this scope that `@` names.
    pub(super) fn narrow(&self, named: &[usize], definition: &Definition) -> Self {
        let mut fields: Vec<usize> = named.iter().copied().filter(|at| self.fields.binary_search(at).is_ok()).collect();
        fields.sort_unstable();
        fields.dedup();

        let has_stems = |at: &usize| matches!(definition.fields[*at].kind, FieldKind::Text { has_stems: true, .. });
        let stemmed_fields = fields.iter().copied().filter(has_stems).collect();
        Self { fields: fields.into(), stemmed_fields, is_named: true }
    }
}

/// The kinds of terms that dialect 1 joins differently.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Upcoming {
    Word,
    Number,
    /// That includes stopwords and prefixes.
    Other,
}

/// Turns the terms of a query into nodes.
pub(super) struct Terms<'a> {
    pub(super) query: &'a QueryText,
    pub(super) definition: &'a Definition,
    pub(super) language: &'a Language,
    pub(super) budget: &'a Budget<'a>,
    pub(super) scope: Scope,
}

impl Terms<'_> {
    /// The kind of the term at this position.
    pub(super) fn upcoming(&self, scanner: &Scanner<'_>) -> Upcoming {
        let number = number_length(scanner.rest());
        let (word, length) = read_word(scanner.rest());
        let is_prefix = scanner.rest()[number.unwrap_or(length)..].starts_with(b"*");

        if is_prefix || scanner.is_at_wildcard() {
            Upcoming::Other
        } else if number.is_some() {
            Upcoming::Number
        } else if word.is_empty() || self.is_stopword(&lower_case(&word)) {
            Upcoming::Other
        } else {
            Upcoming::Word
        }
    }

    /// The next term. `None` for a stopword.
    pub(super) fn parse(&self, scanner: &mut Scanner<'_>) -> Result<Option<Node>, CmdError> {
        self.budget.reserve(TERM_BYTES)?;
        let next = scanner.peek();

        if scanner.is_at_wildcard() {
            return Ok(Some(self.node(Pattern::Wildcard(lower_case(scanner.wildcard()?)))));
        }
        let node = match next {
            Some(b'"' | b'\'') => self.quoted(scanner)?,
            Some(b'%') => self.fuzzy(scanner)?,
            Some(b'*') if is_at_suffix(scanner) => self.suffix(scanner)?,
            Some(b'*') if self.scope.is_named => {
                let advice = "* matches all documents, and cannot stand in a field. To find those that have a field, \
                              define it with INDEXMISSING, and use -ismissing(@field)";
                return Err(scanner.error_at(scanner.at, "Syntax error", advice));
            }
            Some(b'*') => {
                scanner.at += 1;
                Node::All
            }
            _ => return self.word(scanner),
        };
        Ok(Some(node))
    }

    fn node(&self, pattern: Pattern) -> Node {
        Node::Word(self.scope.fields.clone(), pattern)
    }

    fn is_stopword(&self, word: &[u8]) -> bool {
        !self.query.keeps_stopwords && self.language.is_stopword(word)
    }

    /// A word, a number or a parameter, with or without a star after it.
    fn word(&self, scanner: &mut Scanner<'_>) -> Result<Option<Node>, CmdError> {
        let is_parameter = scanner.rest().starts_with(b"$");
        let word = literal(scanner)?;

        if scanner.take_adjacent(b"*") {
            return Ok(Some(self.node(Pattern::Prefix(word))));
        }
        if word.is_empty() {
            return self.empty_text().map(Some);
        }
        // A parameter is never dropped. If it is a stopword, it matches nothing.
        if !is_parameter && self.is_stopword(&word) {
            return Ok(None);
        }
        self.with_stem(word).map(Some)
    }

    /// A word finds itself, the other forms of its stem, and the stem. So the word itself can score twice.
    fn with_stem(&self, word: Vec<u8>) -> Result<Node, CmdError> {
        let fields = &self.scope.stemmed_fields;
        let is_number = self.query.dialect == Dialect::Two && parse_number(&word).is_some();
        if self.query.is_verbatim || is_number || fields.is_empty() {
            return Ok(self.node(Pattern::Exact(word)));
        }

        self.budget.reserve(2 * TERM_BYTES + word.len())?;
        let stem = self.language.stem(&word).into_owned();
        let of_stem = (stem != word).then(|| Node::Word(fields.clone(), Pattern::Exact(stem.clone())));

        let terms = [self.node(Pattern::Exact(word)), Node::Word(fields.clone(), Pattern::Forms(stem))];
        Ok(Node::Stemmed(terms.into_iter().chain(of_stem).collect()))
    }

    fn empty_text(&self) -> Result<Node, CmdError> {
        let fields = &self.scope.fields;
        let is_indexed = fields.iter().any(|at| self.definition.fields[*at].indexes_empty);
        if self.scope.is_named && !fields.is_empty() && !is_indexed {
            return Err(NEEDS_INDEXEMPTY);
        }
        Ok(self.node(Pattern::Exact(Vec::new())))
    }

    /// A term that begins with a star.
    fn suffix(&self, scanner: &mut Scanner<'_>) -> Result<Node, CmdError> {
        scanner.at += 1;
        let word = literal(scanner)?;
        Ok(self.node(Pattern::affix(true, word, scanner.take_adjacent(b"*"))))
    }

    /// A phrase, an empty text, or a prefix in quotes.
    fn quoted(&self, scanner: &mut Scanner<'_>) -> Result<Node, CmdError> {
        let text = scanner.quoted()?;
        if text.is_empty() {
            return self.empty_text();
        }

        let mut words = self.words_of_phrase(text)?;
        if !scanner.take_adjacent(b"*") {
            return Ok(self.phrase(words, None));
        }

        // Redis takes all of the text for the start of one word. Its last word is a prefix as well.
        let whole = lower_case(&unescape_punctuation(text));
        let last = words.pop().filter(|last| *last != whole);
        let prefix = self.node(Pattern::Prefix(whole));
        Ok(if last.is_some() { Node::Or(vec![prefix, self.phrase(words, last)]) } else { prefix })
    }

    /// In dialect 2, a dollar sign in a phrase is part of its word.
    fn words_of_phrase(&self, mut text: &[u8]) -> Result<Vec<Vec<u8>>, CmdError> {
        let mut escaped = Vec::with_capacity(text.len());
        while let (before, [_dollar, after @ ..]) = text.split_at(length_until(text, b"$")) {
            escaped.extend_from_slice(before);
            escaped.extend_from_slice(if self.query.dialect == Dialect::Two { br"\$" } else { b" " });
            text = after;
        }
        escaped.extend_from_slice(text);

        let charged = |word: Vec<u8>| self.budget.reserve(TERM_BYTES).map(|()| word);
        words::tokens(&escaped).map(|token| charged(token.word.into_owned())).collect()
    }

    /// Stopwords have no positions, so a phrase omits them. Without other words, it matches nothing.
    fn phrase(&self, words: Vec<Vec<u8>>, prefix: Option<Vec<u8>>) -> Node {
        let exact = words.into_iter().filter(|word| !self.is_stopword(word)).map(Pattern::Exact);
        let mut nodes: Vec<Node> = exact.chain(prefix.map(Pattern::Prefix)).map(|pattern| self.node(pattern)).collect();

        match nodes.len() {
            0 => Node::Nothing,
            1 if self.query.dialect == Dialect::One => nodes.remove(0),
            _ => Node::Phrase(nodes),
        }
    }

    /// A word between one, two or three percent signs on each side.
    fn fuzzy(&self, scanner: &mut Scanner<'_>) -> Result<Node, CmdError> {
        let edits = (0..3).take_while(|_| scanner.take(b"%")).count();
        scanner.skip_spaces();

        let start = scanner.at;
        let word = literal(scanner)?;
        let characters: Vec<char> = String::from_utf8_lossy(&word).chars().take(MAX_FUZZY_CHARACTERS + 1).collect();
        if characters.len() > MAX_FUZZY_CHARACTERS {
            let advice = format!("a fuzzy term can have {MAX_FUZZY_CHARACTERS} characters");
            return Err(scanner.error_at(start, "Syntax error", &advice));
        }

        (0..edits).try_for_each(|_| scanner.expect("%"))?;
        Ok(self.node(Pattern::Fuzzy(characters, edits)))
    }
}

/// Whether a star comes next that belongs to the term after it.
fn is_at_suffix(scanner: &mut Scanner<'_>) -> bool {
    scanner.look_ahead(|scanner| {
        let has_star = scanner.take_adjacent(b"*");
        let rest = scanner.rest();
        has_star && (begins_with_word(rest) || rest.starts_with(b"$") || scanner.is_at_quotes())
    })
}

/// A word, a number, a parameter or a text in quotes. It is returned in lower case, and without its escapes.
fn literal(scanner: &mut Scanner<'_>) -> Result<Vec<u8>, CmdError> {
    let text = if let Some(value) = scanner.parameter()? {
        unescape_punctuation(value)
    } else if scanner.is_at_quotes() {
        unescape_punctuation(scanner.quoted()?)
    } else if let Some(length) = number_length(scanner.rest()) {
        let number = scanner.rest()[..length].to_vec();
        scanner.at += length;
        number
    } else {
        scanner.word("a term")?
    };
    Ok(lower_case(&text))
}

/// The length of the number at the start of a text. As in Redis, its signs and its point belong to the term.
pub(super) fn number_length(text: &[u8]) -> Option<usize> {
    // The end of the digits after one of the `marks` at this place.
    let digits_after = |at: usize, marks: &[&str]| {
        let start = at + marks.iter().find(|mark| text[at..].starts_with(mark.as_bytes()))?.len();
        let digits = text[start..].iter().take_while(|byte| byte.is_ascii_digit()).count();
        (digits > 0).then_some(start + digits)
    };

    let whole = digits_after(0, &["-", ""])?;
    let fraction = digits_after(whole, &["."]).unwrap_or(whole);
    let length = digits_after(fraction, &["e-", "E-", "e+", "E+", "e", "E"]).unwrap_or(fraction);
    (!begins_with_word(&text[length..])).then_some(length)
}
