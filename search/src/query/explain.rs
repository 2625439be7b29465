//! The text of FT.EXPLAIN: a query's tree with one node in each line, in the layout of Redis.

use std::ops::Bound;

use quorate_keyspace::CmdError;
use quorate_keyspace::schema::Definition;

use super::pattern::Pattern;
use super::tree::{Knn, Node, Query, Spelling, VectorRange};
use crate::budget::Budget;
use crate::index::numbers::Range;

const INDENT: &str = "  ";

/// Each line of the text ends with a line feed. FT.EXPLAINCLI returns the pieces between those.
pub(crate) fn explain(query: &Query, definition: &Definition, budget: &Budget<'_>) -> Result<String, CmdError> {
    let mut writer = Writer { definition, budget, text: String::new() };
    let root = Context { depth: 0, fields: None, weight: None };

    match &query.nearest {
        None => writer.node(&query.filter, root)?,
        Some(knn) if matches!(query.filter, Node::All) => writer.line(0, &format!("VECTOR {{{}}}", writer.knn(knn)))?,
        Some(knn) => {
            writer.line(0, "VECTOR {")?;
            writer.node(&query.filter, root.of_children())?;
            writer.line(0, &format!("}} => {{{}}}", writer.knn(knn)))?;
        }
    }
    Ok(writer.text)
}

/// What the ancestors of a node say about it.
#[derive(Clone, Copy)]
struct Context<'a> {
    depth: usize,
    /// The text fields that the query names for it.
    fields: Option<&'a [usize]>,
    weight: Option<f64>,
}

impl Context<'_> {
    fn of_children(self) -> Self {
        Self { depth: self.depth + 1, weight: None, ..self }
    }
}

struct Writer<'a> {
    definition: &'a Definition,
    budget: &'a Budget<'a>,
    text: String,
}

impl Writer<'_> {
    fn line(&mut self, depth: usize, line: &str) -> Result<(), CmdError> {
        self.budget.reserve(depth * INDENT.len() + line.len() + 1)?;
        self.text.extend(std::iter::repeat_n(INDENT, depth));
        self.text.push_str(line);
        self.text.push('\n');
        Ok(())
    }

    fn node(&mut self, node: &Node, context: Context<'_>) -> Result<(), CmdError> {
        let (opening, children) = match node {
            Node::InFields(fields, child) => return self.node(child, Context { fields: Some(fields), ..context }),
            Node::Weighted(weight, child) => {
                return self.node(child, Context { weight: Some(*weight).filter(|weight| *weight != 1.0), ..context });
            }
            Node::And(children, _) => ("INTERSECT {", &children[..]),
            Node::Phrase(children) => ("EXACT {", &children[..]),
            Node::Or(children) | Node::Stemmed(children) => ("UNION {", &children[..]),
            Node::Not(child) => ("NOT{", std::slice::from_ref(&**child)),
            Node::Optional(child) => ("OPTIONAL{", std::slice::from_ref(&**child)),
            _ => return self.leaf(node, context, ""),
        };

        self.line(context.depth, &(self.scope(context.fields) + opening))?;
        for (at, child) in children.iter().enumerate() {
            if at > 0 && matches!(node, Node::Stemmed(_)) {
                self.leaf(child, context.of_children(), "(expanded)")?;
            } else {
                self.node(child, context.of_children())?;
            }
        }
        self.line(context.depth, &format!("}}{}", attributes(node, context.weight)))
    }

    fn leaf(&mut self, node: &Node, context: Context<'_>, remark: &str) -> Result<(), CmdError> {
        let line = match node {
            Node::Word(fields, pattern) => self.scope(context.fields.and(Some(fields))) + &term(pattern),
            Node::Tags(field, patterns) => {
                self.line(context.depth, &format!("TAG:@{} {{", self.name(*field)))?;
                patterns.iter().try_for_each(|pattern| self.line(context.depth + 1, &term(pattern)))?;
                "}".to_owned()
            }
            Node::Numbers(field, range) => self.numbers(*field, *range),
            Node::Places(field, circle, unit) => {
                let center = format!("{:.6},{:.6}", circle.center.longitude, circle.center.latitude);
                format!("GEO {}:{{{center} --> {:.6} {}}}", self.name(*field), circle.meters / unit.meters, unit.name)
            }
            Node::Missing(field) => format!("ISMISSING{{{}}}", self.name(*field)),
            Node::Vectors(range) => self.vector_range(range),
            Node::All => "<WILDCARD>".to_owned(),
            _ => "<empty>".to_owned(),
        };
        self.line(context.depth, &format!("{line}{remark}{}", attributes(node, context.weight)))
    }

    fn name(&self, field: usize) -> String {
        lossy(&self.definition.fields[field].name)
    }

    fn scope(&self, fields: Option<&[usize]>) -> String {
        match fields {
            None => String::new(),
            Some([]) => "@NULL:".to_owned(),
            Some(fields) => format!("@{}:", fields.iter().map(|at| self.name(*at)).collect::<Vec<_>>().join("|")),
        }
    }

    fn numbers(&self, field: usize, (lower, upper): Range) -> String {
        let parts = |bound: Bound<f64>, unbounded: f64| match bound {
            Bound::Included(number) => (number, "<="),
            Bound::Excluded(number) => (number, "<"),
            Bound::Unbounded => (unbounded, "<="),
        };
        let (least, above) = parts(lower, f64::NEG_INFINITY);
        let (most, below) = parts(upper, f64::INFINITY);
        format!("NUMERIC {{{least:.6} {above} @{} {below} {most:.6}}}", self.name(field))
    }

    fn knn(&self, knn: &Knn) -> String {
        format!("K={} nearest vectors to {}", knn.count, self.vectors(knn.field, &knn.spelling, Some(&knn.name)))
    }

    fn vector_range(&self, range: &VectorRange) -> String {
        let vectors = self.vectors(range.field, &range.spelling, range.name.as_deref());
        format!("VECTOR {{Vectors that are within {} distance radius from {vectors}}}", range.radius)
    }

    /// The part that both searches for vectors have.
    fn vectors(&self, field: usize, spelling: &Spelling, distance_name: Option<&[u8]>) -> String {
        let parameter = lossy(&spelling.parameter);
        let mut parts = vec![format!("`${parameter}` in vector index associated with field @{}", self.name(field))];
        parts.extend(spelling.tuning.iter().map(|(name, value)| format!("{} = {}", lossy(name), lossy(value))));
        parts.extend(distance_name.map(|name| format!("yields distance as `{}`", lossy(name))));
        parts.join(", ")
    }
}

fn lossy(text: &[u8]) -> String {
    String::from_utf8_lossy(text).into_owned()
}

fn term(pattern: &Pattern) -> String {
    match pattern {
        Pattern::Exact(word) if word.is_empty() => "\"\"".to_owned(),
        Pattern::Exact(word) => lossy(word),
        Pattern::Forms(stem) => format!("+{}", lossy(stem)),
        Pattern::Prefix(prefix) => format!("PREFIX{{{}*}}", lossy(prefix)),
        Pattern::Suffix(suffix) => format!("SUFFIX{{{}}}", lossy(suffix)),
        Pattern::Infix(infix) => format!("INFIX{{{}}}", lossy(infix)),
        Pattern::Wildcard(pattern) => format!("WILDCARD{{{}}}", lossy(pattern)),
        Pattern::Fuzzy(word, _) => format!("FUZZY{{{}}}", String::from_iter(word)),
    }
}

/// The attributes of a node that differ from their defaults, with the arrow before them.
fn attributes(node: &Node, weight: Option<f64>) -> String {
    let mut list = Vec::from_iter(weight.map(|weight| format!("$weight: {weight};")));
    if let Node::And(_, proximity) = node
        && !proximity.is_any()
    {
        list.extend(proximity.slop.map(|slop| format!("$slop: {slop};")));
        list.push(format!("$inorder: {};", proximity.is_in_order));
    }

    match node {
        _ if list.is_empty() => String::new(),
        Node::Word(_, Pattern::Exact(_)) => format!(" => {{{}}}", list.join(" ")),
        _ => format!(" => {{ {} }}", list.join(" ")),
    }
}
