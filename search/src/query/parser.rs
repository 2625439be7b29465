//! Parses the text of a query by recursive descent.
//!
//! A stopword is no term. So the functions here return `None` for an expression that has only stopwords, and its parent
//! omits it.

use quorate_keyspace::CmdError;
use quorate_keyspace::schema::{Definition, FieldKind};

use super::scanner::Scanner;
use super::tree::{Fields, Node, Pattern, Proximity, Query, TERM_BYTES};
use super::values::{self, Case};
use super::vectors::{self, Attributes};
use super::{Dialect, QueryText};
use crate::budget::Budget;
use crate::words::{self, Language, is_word_byte, lower_case, read_word};

/// Maximum depth of parentheses, fields and operators.
const MAX_DEPTH: usize = 256;
/// Maximum number of characters of a fuzzy term.
const MAX_FUZZY_CHARACTERS: usize = 100;

type Parsed = Result<Option<Node>, CmdError>;

/// Parses a query for an index.
pub(crate) fn parse(
    query: &QueryText,
    definition: &Definition,
    language: &Language,
    budget: &Budget<'_>,
) -> Result<Query, CmdError> {
    let is_default = |at: &usize| {
        let field = &definition.fields[*at];
        let is_listed = query.default_fields.is_empty() || query.default_fields.contains(&field.name);
        is_listed && matches!(field.kind, FieldKind::Text { .. })
    };
    let fields = (0..definition.fields.len()).filter(is_default).collect();
    let scanner = Scanner::new(&query.text, &query.parameters);
    let mut parser = Parser { scanner, query, definition, language, budget, fields, depth: 0 };

    let is_empty = parser.scanner.peek().is_none();
    let filter = if is_empty { None } else { parser.expression()? };

    let has_knn = parser.scanner.take(b"=>") && parser.scanner.take(b"[");
    let nearest = has_knn.then(|| vectors::knn(&mut parser.scanner, definition)).transpose()?;
    if parser.scanner.peek().is_some() {
        return Err(parser.scanner.expected("the end of the query"));
    }
    Ok(Query { filter: filter.unwrap_or(Node::Nothing), nearest })
}

struct Parser<'a> {
    scanner: Scanner<'a>,
    query: &'a QueryText,
    definition: &'a Definition,
    language: &'a Language,
    budget: &'a Budget<'a>,
    /// The fields in which the words at this position are searched.
    fields: Fields,
    depth: usize,
}

fn all_of(mut nodes: Vec<Node>, proximity: Proximity) -> Option<Node> {
    if nodes.len() > 1 { Some(Node::And(nodes, proximity)) } else { nodes.pop() }
}

impl Parser<'_> {
    fn expression(&mut self) -> Parsed {
        match self.query.dialect {
            Dialect::One => self.sequence(Self::alternatives, b""),
            Dialect::Two => self.union(|parser| parser.sequence(Self::unary, b"")),
        }
    }

    /// In dialect 1: the operands of `|`.
    fn alternatives(&mut self) -> Parsed {
        self.union(Self::unary)
    }

    fn union(&mut self, operand: fn(&mut Self) -> Parsed) -> Parsed {
        let mut nodes = Vec::from_iter(operand(self)?);
        while self.scanner.peek() == Some(b'|') {
            self.scanner.at += 1;
            nodes.extend(operand(self)?);
        }
        Ok(if nodes.len() > 1 { Some(Node::Or(nodes)) } else { nodes.pop() })
    }

    /// An intersection. It also ends before an operand that begins with one of the `ends`.
    fn sequence(&mut self, operand: fn(&mut Self) -> Parsed, ends: &[u8]) -> Parsed {
        let mut nodes = Vec::from_iter(operand(self)?);
        while self.scanner.peek().is_some_and(|next| !b")|=".contains(&next) && !ends.contains(&next)) {
            nodes.extend(operand(self)?);
        }
        Ok(all_of(nodes, self.query.proximity))
    }

    /// A term with its operator and its attributes. Every recursion passes through here.
    fn unary(&mut self) -> Parsed {
        self.depth += 1;
        if self.depth > MAX_DEPTH {
            let advice = format!("a query can be nested {MAX_DEPTH} levels deep");
            return Err(self.scanner.error_at(self.scanner.at, "Syntax error", &advice));
        }

        let node = match self.scanner.peek() {
            Some(b'-') if number_length(self.scanner.rest()).is_none() => self.prefixed(Node::Not)?,
            Some(b'~') => self.prefixed(Node::Optional)?,
            Some(b'(') => self.group()?,
            Some(b'@') => self.field()?,
            _ => self.words()?,
        };
        self.depth -= 1;
        self.with_attributes(node)
    }

    fn prefixed(&mut self, operator: fn(Box<Node>) -> Node) -> Parsed {
        self.scanner.at += 1;
        let operand = match self.query.dialect {
            Dialect::One => self.sequence(Self::alternatives, b"-~\"")?,
            Dialect::Two => self.unary()?,
        };
        Ok(operand.map(Box::new).map(operator))
    }

    fn group(&mut self) -> Parsed {
        self.scanner.at += 1;
        let node = self.expression()?;
        self.scanner.peek();
        self.scanner.expect(")")?;
        Ok(node)
    }

    fn with_attributes(&mut self, node: Option<Node>) -> Parsed {
        let mut attributes = Attributes::default();
        loop {
            let start = self.scanner.at;
            if !(self.scanner.take(b"=>") && self.scanner.take(b"{")) {
                self.scanner.at = start;
                return Ok(node.map(|node| attributes.apply_to(node)));
            }
            attributes.parse_list(&mut self.scanner)?;
        }
    }

    /// The field whose name comes next. Dialect 1 accepts an unknown name, which matches nothing.
    fn field_position(&mut self) -> Result<Option<usize>, CmdError> {
        let start = self.scanner.at;
        let name = self.scanner.word("the name of a field")?;
        self.budget.spend(self.definition.fields.len())?;
        self.budget.reserve(TERM_BYTES)?;

        let position = self.definition.position_of(&name);
        if position.is_none() && self.query.dialect == Dialect::Two {
            return Err(self.scanner.error_at(start, "Unknown field", "the index has no field with this name"));
        }
        Ok(position.filter(|at| self.definition.fields[*at].is_indexed))
    }

    /// A condition that begins with `@`.
    fn field(&mut self) -> Parsed {
        self.scanner.at += 1;
        let start = self.scanner.at;
        let mut positions = vec![self.field_position()?];
        while self.scanner.take_adjacent(b"|") {
            self.scanner.take_adjacent(b"@");
            positions.push(self.field_position()?);
        }

        let is_comparison = values::is_comparison(&mut self.scanner);
        if !is_comparison {
            self.scanner.expect(":")?;
            self.scanner.skip_spaces();
        }
        let is_about_values = is_comparison || matches!(self.scanner.rest(), [b'{' | b'[', ..]);

        match positions[..] {
            [position] if is_about_values => self.values(position, start).map(Some),
            _ => self.in_fields(positions.into_iter().flatten().collect(), start),
        }
    }

    /// A condition on the tags, numbers, places or vectors of the field whose name begins at `start`.
    fn values(&mut self, position: Option<usize>, start: usize) -> Result<Node, CmdError> {
        let scanner = &mut self.scanner;
        let field = position.map(|at| (at, &self.definition.fields[at]));

        match (field.map(|(at, field)| (at, &field.kind)), scanner.rest()[0]) {
            (Some((at, FieldKind::Tag { is_case_sensitive, .. })), b'{') => {
                scanner.at += 1;
                let case = if *is_case_sensitive { Case::Kept } else { Case::Ignored };
                let patterns = values::tags(scanner, case, self.budget)?;

                let has_empty = patterns.iter().any(|pattern| matches!(pattern, Pattern::Exact(tag) if tag.is_empty()));
                if has_empty && !self.definition.fields[at].indexes_empty {
                    return Err(NEEDS_INDEXEMPTY);
                }
                Ok(Node::Tags(at, patterns))
            }
            (Some((at, FieldKind::Numeric)), b'[') => {
                scanner.at += 1;
                values::number_range(scanner, at)
            }
            (Some((at, FieldKind::Numeric)), b'<' | b'>' | b'=' | b'!') => values::comparison(scanner, at),
            (Some((at, FieldKind::Geo)), b'[') => {
                scanner.at += 1;
                values::circle(scanner, at)
            }
            (Some((at, FieldKind::Vector(spec))), b'[') => {
                scanner.at += 1;
                vectors::range(scanner, at, spec)
            }
            (Some((_, kind)), _) if self.query.dialect == Dialect::Two => {
                let advice = format!("this condition does not fit a {} field", kind.name());
                Err(scanner.error_at(start, "Syntax error", &advice))
            }
            (_, opening @ (b'{' | b'[')) => {
                scanner.quoted(if opening == b'{' { "}" } else { "]" })?;
                Ok(Node::Nothing)
            }
            _ => values::comparison(scanner, 0).map(|_| Node::Nothing),
        }
    }

    /// An expression whose words are searched in the fields whose names begin at `start`.
    fn in_fields(&mut self, mut positions: Vec<usize>, start: usize) -> Parsed {
        let is_text = |at: &usize| matches!(self.definition.fields[*at].kind, FieldKind::Text { .. });
        if self.query.dialect == Dialect::Two && !positions.iter().all(is_text) {
            let advice = "tags stand in braces, and numbers, places and vectors in brackets";
            return Err(self.scanner.error_at(start, "Expected a TEXT field", advice));
        }
        positions.retain(is_text);
        positions.sort_unstable();
        positions.dedup();

        let outer = std::mem::replace(&mut self.fields, positions.into());
        let node = match self.query.dialect {
            Dialect::One => self.alternatives(),
            Dialect::Two => self.unary(),
        };
        self.fields = outer;
        node
    }

    /// One term. In dialect 1, adjacent words form one term together.
    fn words(&mut self) -> Parsed {
        let is_list = self.query.dialect == Dialect::One && self.is_at_word();
        let mut nodes = Vec::from_iter(self.term()?);
        while is_list && self.is_at_word() {
            nodes.extend(self.term()?);
        }
        Ok(all_of(nodes, self.query.proximity))
    }

    fn is_at_word(&mut self) -> bool {
        self.scanner.peek().is_some_and(|next| is_word_byte(next) || next == b'\\')
    }

    fn term(&mut self) -> Parsed {
        self.budget.reserve(TERM_BYTES)?;
        self.scanner.peek();

        if self.scanner.take_adjacent(b"\"") {
            return self.phrase();
        }
        if self.scanner.take_adjacent(b"w'") {
            let pattern = Pattern::wildcard(&lower_case(values::wildcard_text(&mut self.scanner)?));
            return Ok(Some(self.word_node(pattern)));
        }
        if self.scanner.take_adjacent(b"ismissing(") {
            return self.missing().map(Some);
        }

        match self.scanner.rest() {
            [b'%', ..] => self.fuzzy().map(Some),
            [b'*', after @ ..] if read_word(after).1 == 0 && !after.starts_with(b"$") => {
                self.scanner.at += 1;
                Ok(Some(Node::All))
            }
            _ => self.word(),
        }
    }

    fn word_node(&self, pattern: Pattern) -> Node {
        Node::Word(self.fields.clone(), pattern)
    }

    /// A word, a number or a parameter, in lower case.
    fn literal(&mut self) -> Result<Vec<u8>, CmdError> {
        if let Some(value) = self.scanner.parameter()? {
            return Ok(lower_case(value));
        }
        if let Some(length) = number_length(self.scanner.rest()) {
            let number = self.scanner.rest()[..length].to_vec();
            self.scanner.at += length;
            return Ok(number);
        }
        Ok(lower_case(&self.scanner.word("a term")?))
    }

    fn is_stopword(&self, word: &[u8]) -> bool {
        !self.query.keeps_stopwords && self.language.is_stopword(word)
    }

    fn word(&mut self) -> Parsed {
        let has_star_before = self.scanner.take_adjacent(b"*");
        let word = self.literal()?;
        let has_star_after = self.scanner.take_adjacent(b"*");

        let is_plain = !has_star_before && !has_star_after;
        if is_plain && self.is_stopword(&word) {
            return Ok(None);
        }
        let pattern = match is_plain && !self.query.is_verbatim {
            true => Pattern::Stemmed { stem: self.language.stem(&word).into_owned(), word },
            false => Pattern::affix(has_star_before, word, has_star_after),
        };
        Ok(Some(self.word_node(pattern)))
    }

    /// The words after an opening quote.
    fn phrase(&mut self) -> Parsed {
        let text = self.scanner.quoted("\"")?;
        if text.is_empty() {
            let is_indexed = self.fields.iter().any(|at| self.definition.fields[*at].indexes_empty);
            return if is_indexed {
                Ok(Some(self.word_node(Pattern::Exact(Vec::new()))))
            } else {
                Err(NEEDS_INDEXEMPTY)
            };
        }

        let charged = words::split(text).map(|word| self.budget.reserve(TERM_BYTES).map(|()| word));
        let mut words: Vec<Vec<u8>> = charged.collect::<Result<_, _>>()?;
        // With a star after it, the last word is a prefix.
        let prefix = if self.scanner.take_adjacent(b"*") { words.pop() } else { None };

        let exact = words.into_iter().filter(|word| !self.is_stopword(word)).map(Pattern::Exact);
        let nodes = exact.chain(prefix.map(Pattern::Prefix)).map(|pattern| self.word_node(pattern));
        Ok(all_of(nodes.collect(), Proximity::PHRASE))
    }

    /// A word between one, two or three percent signs on each side.
    fn fuzzy(&mut self) -> Result<Node, CmdError> {
        let edits = (0..3).take_while(|_| self.scanner.take_adjacent(b"%")).count();
        let start = self.scanner.at;
        let characters: Vec<char> = String::from_utf8_lossy(&self.literal()?).chars().collect();
        if characters.len() > MAX_FUZZY_CHARACTERS {
            let advice = format!("a fuzzy term can have {MAX_FUZZY_CHARACTERS} characters");
            return Err(self.scanner.error_at(start, "Syntax error", &advice));
        }

        self.scanner.expect(&"%".repeat(edits))?;
        Ok(self.word_node(Pattern::Fuzzy(characters, edits)))
    }

    /// The field after `ismissing(`.
    fn missing(&mut self) -> Result<Node, CmdError> {
        self.scanner.expect("@")?;
        let start = self.scanner.at;
        let position = self.field_position()?.filter(|at| self.definition.fields[*at].indexes_missing);
        self.scanner.expect(")")?;

        let advice = "'ismissing' requires a field that is defined with 'INDEXMISSING'";
        position.map(Node::Missing).ok_or_else(|| self.scanner.error_at(start, "Syntax error", advice))
    }
}

const NEEDS_INDEXEMPTY: CmdError =
    CmdError::fixed("Use `INDEXEMPTY` in field creation in order to index and query for empty strings");

/// The length of the number at the start of a text. As in Redis, its sign and its point belong to the term.
fn number_length(text: &[u8]) -> Option<usize> {
    let digits_at = |at: usize| text[at..].iter().take_while(|byte| byte.is_ascii_digit()).count();
    let sign = usize::from(text.starts_with(b"-"));
    let mut length = sign + Some(digits_at(sign)).filter(|digits| *digits > 0)?;
    if text[length..].starts_with(b".") && digits_at(length + 1) > 0 {
        length += 1 + digits_at(length + 1);
    }

    let is_start_of_word = read_word(&text[length..]).1 > 0;
    (!is_start_of_word).then_some(length)
}
