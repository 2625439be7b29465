//! Parses the text of a query by recursive descent.
//!
//! A stopword is no term. So the functions here return `None` for an expression that has only stopwords, and its parent
//! omits it.

use quorate_keyspace::CmdError;
use quorate_keyspace::schema::{Definition, FieldKind};

use super::attributes::Attributes;
use super::scanner::Scanner;
use super::terms::{Scope, Terms, Upcoming, number_length};
use super::tree::{Node, Query, TERM_BYTES};
use super::{Dialect, QueryText, values, vectors};
use crate::budget::Budget;
use crate::words::Language;

/// Maximum depth of parentheses, fields and operators.
const MAX_DEPTH: usize = 256;

type Parsed = Result<Option<Node>, CmdError>;

/// Parses a query for an index.
pub(crate) fn parse(
    query: &QueryText,
    definition: &Definition,
    language: &Language,
    budget: &Budget<'_>,
) -> Result<Query, CmdError> {
    let terms = Terms { query, definition, language, budget, scope: Scope::of_query(query, definition) };
    let mut parser = Parser { scanner: Scanner::new(query), terms, query, definition, budget, depth: 0 };

    let is_empty = parser.scanner.peek().is_none();
    let filter = if is_empty { None } else { parser.expression()? };

    let mut nearest = None;
    if parser.scanner.take(b"=>") {
        parser.scanner.expect("[")?;
        nearest = Some(vectors::knn(&mut parser.scanner, definition)?);
    }
    if parser.scanner.peek().is_some() {
        return Err(parser.scanner.expected("the end of the query"));
    }

    // Stopwords alone find nothing, but do not restrict a KNN either.
    let filter = filter.unwrap_or(if nearest.is_some() { Node::All } else { Node::Nothing });
    Ok(Query { filter, nearest })
}

struct Parser<'a> {
    scanner: Scanner<'a>,
    terms: Terms<'a>,
    query: &'a QueryText,
    definition: &'a Definition,
    budget: &'a Budget<'a>,
    depth: usize,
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
        Ok(self.any_of(nodes))
    }

    /// An intersection. It also ends before an operand that begins with one of the `ends`.
    fn sequence(&mut self, operand: fn(&mut Self) -> Parsed, ends: &[u8]) -> Parsed {
        let mut nodes = Vec::from_iter(operand(self)?);
        while self.scanner.peek().is_some_and(|next| !b")|=".contains(&next) && !ends.contains(&next)) {
            nodes.extend(operand(self)?);
        }
        Ok(self.all_of(nodes))
    }

    fn all_of(&self, mut nodes: Vec<Node>) -> Option<Node> {
        let proximity = self.query.proximity;
        self.open_parentheses(&mut nodes, |node| matches!(node, Node::And(_, own) if *own == proximity));
        if nodes.len() > 1 { Some(Node::And(nodes, proximity)) } else { nodes.pop() }
    }

    fn any_of(&self, mut nodes: Vec<Node>) -> Option<Node> {
        self.open_parentheses(&mut nodes, |node| matches!(node, Node::Or(_)));
        if nodes.len() > 1 { Some(Node::Or(nodes)) } else { nodes.pop() }
    }

    /// As in Redis, `(a b) c` is `a b c`, and in dialect 2 so is `a (b c)`. That matters for the distances of words.
    fn open_parentheses(&self, nodes: &mut Vec<Node>, is_alike: impl Fn(&Node) -> bool) {
        let candidates = if self.query.dialect == Dialect::One { 1 } else { 2 };
        if let Some(at) = nodes.iter().take(candidates).position(is_alike)
            && let Node::And(operands, _) | Node::Or(operands) = nodes.remove(at)
        {
            nodes.splice(at..at, operands);
        }
    }

    /// A term with its operator and its attributes. Every recursion passes through here.
    fn unary(&mut self) -> Parsed {
        self.depth += 1;
        if self.depth > MAX_DEPTH {
            let advice = format!("a query can be nested {MAX_DEPTH} levels deep");
            return Err(self.scanner.error_at(self.scanner.at, "Syntax error", &advice));
        }

        let node = match self.scanner.peek() {
            Some(b'-') if number_length(self.scanner.rest()).is_none() => self.prefixed(Node::Not, b"-~\""),
            Some(b'~') => self.prefixed(Node::Optional, b"~"),
            Some(b'(') => self.group(),
            Some(b'@') => self.field(),
            _ if self.is_at_missing() => self.missing().map(Some),
            _ => self.words(),
        };
        self.depth -= 1;
        self.with_attributes(node?)
    }

    /// In dialect 1, the operator covers all terms up to one that begins with one of the `ends`.
    fn prefixed(&mut self, operator: fn(Box<Node>) -> Node, ends: &[u8]) -> Parsed {
        self.scanner.at += 1;
        self.budget.reserve(TERM_BYTES)?;
        let operand = match self.query.dialect {
            Dialect::One => self.sequence(Self::alternatives, ends)?,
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

    fn with_attributes(&mut self, mut node: Option<Node>) -> Parsed {
        loop {
            self.scanner.peek();
            let start = self.scanner.at;
            if !(self.scanner.take(b"=>") && self.scanner.take(b"{")) {
                // Each enclosing term reads these bytes again.
                self.budget.spend_on_bytes(self.scanner.at - start)?;
                self.scanner.at = start;
                return Ok(node);
            }

            let mut attributes = Attributes::default();
            attributes.parse_list(&mut self.scanner)?;
            self.budget.reserve(TERM_BYTES)?;
            if let Some(name) = &attributes.distance_name {
                vectors::check_distance_name(name, self.definition)?;
            }
            node = node.map(|node| attributes.apply_to(node, self.query.proximity, &self.scanner)).transpose()?;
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
        while self.scanner.take(b"|") {
            self.scanner.take(b"@");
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
            _ => self.in_fields(&Vec::from_iter(positions.into_iter().flatten()), start),
        }
    }

    /// A condition on the tags, numbers, places or vectors of the field whose name begins at `start`.
    fn values(&mut self, position: Option<usize>, start: usize) -> Result<Node, CmdError> {
        let scanner = &mut self.scanner;
        let field = position.map(|at| (at, &self.definition.fields[at]));

        match (field.map(|(at, field)| (at, &field.kind)), scanner.rest()[0]) {
            (Some((at, FieldKind::Tag { .. })), b'{') => {
                scanner.at += 1;
                Ok(Node::Tags(at, values::tags(scanner, &self.definition.fields[at], self.budget)?))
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
                let closing = if opening == b'{' { "}" } else { "]" };
                scanner.until(closing.as_bytes());
                scanner.expect(closing)?;
                Ok(Node::Nothing)
            }
            _ => values::comparison(scanner, 0).map(|_| Node::Nothing),
        }
    }

    /// An expression whose words are searched in the fields whose names begin at `start`.
    fn in_fields(&mut self, positions: &[usize], start: usize) -> Parsed {
        let is_text = |at: &usize| matches!(self.definition.fields[*at].kind, FieldKind::Text { .. });
        if self.query.dialect == Dialect::Two && !positions.iter().all(is_text) {
            let advice = "tags stand in braces, and numbers, places and vectors in brackets";
            return Err(self.scanner.error_at(start, "Expected a TEXT field", advice));
        }

        let scope = self.terms.scope.narrow(positions, self.definition);
        let contradicts_outer_field = self.terms.scope.is_named && scope.fields.is_empty();
        if self.query.dialect == Dialect::Two && contradicts_outer_field {
            return Err(self.scanner.error_at(start, "Syntax error", "a text field cannot stand inside another one"));
        }

        let outer = std::mem::replace(&mut self.terms.scope, scope);
        let node = match self.query.dialect {
            Dialect::One => self.alternatives(),
            Dialect::Two => self.unary(),
        };
        let scope = std::mem::replace(&mut self.terms.scope, outer);
        Ok(node?.map(|node| Node::InFields(scope.fields, Box::new(node))))
    }

    fn upcoming(&mut self) -> Upcoming {
        self.scanner.peek();
        if self.is_at_missing() { Upcoming::Other } else { self.terms.upcoming(&self.scanner) }
    }

    /// One term. In dialect 1, adjacent words form one term together. Its first two can also be numbers.
    fn words(&mut self) -> Parsed {
        let is_list =
            self.query.dialect == Dialect::One && matches!(self.upcoming(), Upcoming::Word | Upcoming::Number);
        let mut nodes = Vec::from_iter(self.terms.parse(&mut self.scanner)?);
        if is_list && self.upcoming() == Upcoming::Number {
            nodes.extend(self.terms.parse(&mut self.scanner)?);
        }
        while is_list && self.upcoming() == Upcoming::Word {
            nodes.extend(self.terms.parse(&mut self.scanner)?);
        }
        Ok(self.all_of(nodes))
    }

    fn is_at_missing(&mut self) -> bool {
        self.scanner.look_ahead(|scanner| scanner.take_keyword("ismissing") && scanner.take(b"("))
    }

    fn missing(&mut self) -> Result<Node, CmdError> {
        self.scanner.take_keyword("ismissing");
        self.scanner.expect("(")?;
        self.scanner.expect("@")?;
        let start = self.scanner.at;
        let position = self.field_position()?.filter(|at| self.definition.fields[*at].indexes_missing);
        self.scanner.expect(")")?;

        let advice = "'ismissing' requires a field that is defined with 'INDEXMISSING'";
        position.map(Node::Missing).ok_or_else(|| self.scanner.error_at(start, "Syntax error", advice))
    }
}
