//! Parses the expression of an APPLY or a FILTER.

use quorate_keyspace::CmdError;

use super::expression::{Expression, Operator};
use super::functions::Function;
use crate::value::{Value, parse_number};
use crate::words::read_word;

/// Maximum depth of parentheses, calls and unary operators.
const MAX_DEPTH: usize = 64;

/// The binary operators, from the lowest precedence to the highest. A longer symbol comes before its prefix.
const PRECEDENCES: [&[(&str, Operator)]; 6] = [
    &[("||", Operator::Or)],
    &[("&&", Operator::And)],
    &[
        ("==", Operator::Equal),
        ("!=", Operator::Unequal),
        ("<=", Operator::LessOrEqual),
        (">=", Operator::GreaterOrEqual),
        ("<", Operator::Less),
        (">", Operator::Greater),
    ],
    &[("+", Operator::Add), ("-", Operator::Subtract)],
    &[("*", Operator::Multiply), ("/", Operator::Divide), ("%", Operator::Remainder)],
    &[("^", Operator::Power)],
];
/// `!` covers everything from this precedence on.
const NEGATED_PRECEDENCE: usize = 2;

pub(crate) fn parse(text: &[u8]) -> Result<Expression, CmdError> {
    let mut parser = Parser { text, rest: text, depth: 0 };
    let expression = parser.chain(0)?;
    if parser.rest.trim_ascii().is_empty() { Ok(expression) } else { Err(parser.expected("an operator")) }
}

struct Parser<'a> {
    text: &'a [u8],
    rest: &'a [u8],
    depth: usize,
}

impl Parser<'_> {
    fn expected(&self, what: &str) -> CmdError {
        let offset = self.text.len() - self.rest.len();
        CmdError::new(format!(
            "Syntax error at offset {offset} near '{}': expected {what}",
            CmdError::excerpt(self.rest)
        ))
    }

    fn take(&mut self, symbol: &str) -> bool {
        self.rest = self.rest.trim_ascii_start();
        self.rest.strip_prefix(symbol.as_bytes()).inspect(|rest| self.rest = rest).is_some()
    }

    fn expect(&mut self, symbol: &str) -> Result<(), CmdError> {
        if self.take(symbol) { Ok(()) } else { Err(self.expected(&format!("'{symbol}'"))) }
    }

    /// An expression without operators of a lower precedence.
    fn chain(&mut self, precedence: usize) -> Result<Expression, CmdError> {
        let Some(operators) = PRECEDENCES.get(precedence) else { return self.operand() };
        let first = self.chain(precedence + 1)?;

        let mut others = Vec::new();
        while let Some((_, operator)) = operators.iter().find(|(symbol, _)| self.take(symbol)) {
            others.push((*operator, self.chain(precedence + 1)?));
        }
        Ok(if others.is_empty() { first } else { Expression::Chain(Box::new(first), others) })
    }

    fn operand(&mut self) -> Result<Expression, CmdError> {
        self.depth += 1;
        if self.depth > MAX_DEPTH {
            return Err(self.expected(&format!("at most {MAX_DEPTH} levels of nesting")));
        }

        let operand = if self.take("(") {
            let inner = self.chain(0)?;
            self.expect(")")?;
            inner
        } else if self.take("!") {
            Expression::Not(Box::new(self.chain(NEGATED_PRECEDENCE)?))
        } else if self.take("-") {
            let minus_one = Expression::Constant(Value::Number(-1.0));
            Expression::Chain(Box::new(minus_one), vec![(Operator::Multiply, self.operand()?)])
        } else if self.take("+") {
            self.operand()?
        } else if self.take("@") {
            Expression::Property(self.word()?)
        } else {
            self.literal_or_call()?
        };
        self.depth -= 1;
        Ok(operand)
    }

    fn word(&mut self) -> Result<Vec<u8>, CmdError> {
        let (word, length) = read_word(self.rest);
        if length == 0 {
            return Err(self.expected("a value"));
        }
        self.rest = &self.rest[length..];
        Ok(word)
    }

    fn literal_or_call(&mut self) -> Result<Expression, CmdError> {
        match self.rest.first() {
            Some(quote @ (b'"' | b'\'')) => return self.string(*quote).map(Expression::Constant),
            Some(b'0'..=b'9' | b'.') => return self.number().map(Expression::Constant),
            _ => {}
        }

        let name = self.word()?.to_ascii_lowercase();
        match name.as_slice() {
            _ if self.take("(") => self.call(&name),
            b"null" => Ok(Expression::Constant(Value::Null)),
            b"inf" => Ok(Expression::Constant(Value::Number(f64::INFINITY))),
            _ => Err(CmdError::new(format!(
                "Unknown symbol '{}'; the name of a field needs @ before it",
                CmdError::excerpt(&name)
            ))),
        }
    }

    fn string(&mut self, quote: u8) -> Result<Value, CmdError> {
        let mut text = Vec::new();
        self.rest = &self.rest[1..];
        loop {
            let (byte, length) = match *self.rest {
                [] => return Err(self.expected("the closing quote")),
                [b'\\', escaped, ..] if escaped.is_ascii_punctuation() || escaped.is_ascii_whitespace() => (escaped, 2),
                [byte, ..] => (byte, 1),
            };
            self.rest = &self.rest[length..];
            if byte == quote && length == 1 {
                return Ok(Value::Text(text));
            }
            text.push(byte);
        }
    }

    fn number(&mut self) -> Result<Value, CmdError> {
        let is_part = |at: &usize| match self.rest[*at] {
            b'0'..=b'9' | b'.' | b'e' | b'E' => true,
            b'+' | b'-' => matches!(self.rest[*at - 1], b'e' | b'E'),
            _ => false,
        };
        let (digits, rest) = self.rest.split_at((0..self.rest.len()).take_while(is_part).count());
        let number = parse_number(digits).ok_or_else(|| self.expected("a number"))?;
        self.rest = rest;
        Ok(Value::Number(number))
    }

    /// The arguments after `(`, with the closing parenthesis.
    fn call(&mut self, name: &[u8]) -> Result<Expression, CmdError> {
        let unknown = || CmdError::new(format!("Unknown function name '{}'", CmdError::excerpt(name)));
        let (function, counts) = Function::named(name).ok_or_else(unknown)?;

        let mut arguments = Vec::new();
        while !self.take(")") {
            if !arguments.is_empty() {
                self.expect(",")?;
            }
            arguments.push(self.chain(0)?);
        }

        if !counts.contains(&arguments.len()) {
            let count = arguments.len();
            return Err(CmdError::new(format!(
                "Function '{}' cannot be called with {count} arguments",
                CmdError::excerpt(name)
            )));
        }
        Ok(Expression::Call(function, arguments))
    }
}
