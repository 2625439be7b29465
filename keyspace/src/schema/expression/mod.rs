//! The syntax of expressions: those of APPLY and FILTER in a query, and the FILTER of a definition. The crate `search`
//! computes their values.
//!
//! Invariant: every replica parses the FILTER of a definition, so what this module accepts, and the texts of its
//! errors, belong to a feature level.

mod functions;
mod parser;

pub use self::functions::{Calendar, Function, Math};
pub use self::parser::parse;

/// The property that `matched_terms` reads. Rows have it only while the steps run.
pub const MATCHED_TERMS: &[u8] = b"\0matched_terms";

#[derive(Clone, Debug, PartialEq)]
pub enum Expression {
    Null,
    Number(f64),
    Text(Vec<u8>),
    Property(Vec<u8>),
    Not(Box<Expression>),
    /// Operators of one precedence, from left to right. A long chain thus needs no deep recursion.
    Chain(Box<Expression>, Vec<(Operator, Expression)>),
    Call(Function, Vec<Expression>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operator {
    Or,
    And,
    Comparison(Comparison),
    Arithmetic(Arithmetic),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Comparison {
    Equal,
    Unequal,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Arithmetic {
    Add,
    Subtract,
    Multiply,
    Divide,
    Remainder,
    Power,
}

impl Expression {
    /// The names of the properties that it reads, with repetitions.
    pub fn properties(&self) -> Vec<&[u8]> {
        let mut names = Vec::new();
        self.collect_properties(&mut names);
        names
    }

    fn collect_properties<'a>(&'a self, names: &mut Vec<&'a [u8]>) {
        match self {
            Self::Null | Self::Number(_) | Self::Text(_) => {}
            Self::Property(name) => names.push(name),
            Self::Not(operand) => operand.collect_properties(names),
            Self::Chain(first, others) => {
                first.collect_properties(names);
                others.iter().for_each(|(_, operand)| operand.collect_properties(names));
            }
            Self::Call(function, arguments) => {
                names.extend((*function == Function::MatchedTerms).then_some(MATCHED_TERMS));
                arguments.iter().for_each(|argument| argument.collect_properties(names));
            }
        }
    }
}
