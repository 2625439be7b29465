//! Parses an expression by recursive descent.

use super::Arithmetic::{Add, Divide, Multiply, Power, Remainder, Subtract};
use super::Comparison::{Equal, Greater, GreaterOrEqual, Less, LessOrEqual, Unequal};
use super::Operator::{And, Arithmetic, Comparison, Or};
use super::{Expression, Function, Operator};
use crate::base::error::CmdError;

/// Maximum depth of parentheses, calls, powers and unary operators.
const MAX_DEPTH: usize = 64;

/// The binary operators except `^`, from the lowest precedence to the highest. A longer symbol comes before its prefix.
const PRECEDENCES: [&[(&str, Operator)]; 5] = [
    &[("||", Or)],
    &[("&&", And)],
    &[
        ("==", Comparison(Equal)),
        ("!=", Comparison(Unequal)),
        ("<=", Comparison(LessOrEqual)),
        (">=", Comparison(GreaterOrEqual)),
        ("<", Comparison(Less)),
        (">", Comparison(Greater)),
    ],
    &[("+", Arithmetic(Add)), ("-", Arithmetic(Subtract))],
    &[("*", Arithmetic(Multiply)), ("/", Arithmetic(Divide)), ("%", Arithmetic(Remainder))],
];
/// The precedence of comparisons. `!` covers everything from there on.
const COMPARISONS: usize = 2;

/// # Errors
/// The reply, if the text is no expression.
pub fn parse(text: &[u8]) -> Result<Expression, CmdError> {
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
        let Some(operators) = PRECEDENCES.get(precedence) else { return self.power() };
        let first = self.chain(precedence + 1)?;

        let mut others = Vec::new();
        while let Some((_, operator)) = operators.iter().find(|(symbol, _)| self.take(symbol)) {
            if precedence == COMPARISONS && !others.is_empty() {
                return Err(self.expected("&& or || between two comparisons"));
            }
            others.push((*operator, self.chain(precedence + 1)?));
        }
        Ok(if others.is_empty() { first } else { Expression::Chain(Box::new(first), others) })
    }

    /// `^` groups from the right.
    fn power(&mut self) -> Result<Expression, CmdError> {
        let base = self.nested(Self::operand)?;
        if !self.take("^") {
            return Ok(base);
        }
        Ok(Expression::Chain(Box::new(base), vec![(Arithmetic(Power), self.nested(Self::power)?)]))
    }

    /// Every recursion passes through here.
    fn nested(&mut self, parse: fn(&mut Self) -> Result<Expression, CmdError>) -> Result<Expression, CmdError> {
        if self.depth == MAX_DEPTH {
            return Err(self.expected(&format!("at most {MAX_DEPTH} levels of nesting")));
        }

        self.depth += 1;
        let expression = parse(self);
        self.depth -= 1;
        expression
    }

    fn operand(&mut self) -> Result<Expression, CmdError> {
        if self.take("(") {
            let inner = self.chain(0)?;
            self.expect(")")?;
            Ok(inner)
        } else if self.take("!") {
            // As in Redis, a double negation gives the value itself.
            Ok(match self.chain(COMPARISONS)? {
                Expression::Not(inner) => *inner,
                other => Expression::Not(Box::new(other)),
            })
        } else if self.take("-") {
            let factor = (Arithmetic(Multiply), self.nested(Self::operand)?);
            Ok(Expression::Chain(Box::new(Expression::Number(-1.0)), vec![factor]))
        } else if self.take("+") {
            self.nested(Self::operand)
        } else if self.take("@") {
            self.word().map(Expression::Property)
        } else {
            self.literal_or_call()
        }
    }

    /// A name. A backslash makes the next character a part of it.
    fn word(&mut self) -> Result<Vec<u8>, CmdError> {
        let mut word = Vec::new();
        loop {
            let (byte, length) = match *self.rest {
                [b'\\', escaped, ..] => (escaped, 2),
                [byte, ..] if byte.is_ascii_alphanumeric() || byte == b'_' || !byte.is_ascii() => (byte, 1),
                _ if word.is_empty() => return Err(self.expected("a value")),
                _ => return Ok(word),
            };
            word.push(byte);
            self.rest = &self.rest[length..];
        }
    }

    fn literal_or_call(&mut self) -> Result<Expression, CmdError> {
        match self.rest.first() {
            Some(quote @ (b'"' | b'\'')) => return self.string(*quote).map(Expression::Text),
            Some(b'0'..=b'9' | b'.') => return self.number().map(Expression::Number),
            _ => {}
        }

        let name = self.word()?.to_ascii_lowercase();
        match name.as_slice() {
            _ if self.take("(") => self.call(&name),
            b"null" => Ok(Expression::Null),
            b"inf" => Ok(Expression::Number(f64::INFINITY)),
            _ => Err(CmdError::new(format!(
                "Unknown symbol '{}'; the name of a field needs @ before it",
                CmdError::excerpt(&name)
            ))),
        }
    }

    fn string(&mut self, quote: u8) -> Result<Vec<u8>, CmdError> {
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
                return Ok(text);
            }
            text.push(byte);
        }
    }

    fn number(&mut self) -> Result<f64, CmdError> {
        let is_part = |at: &usize| match self.rest[*at] {
            b'0'..=b'9' | b'.' | b'e' | b'E' => true,
            b'+' | b'-' => matches!(self.rest[*at - 1], b'e' | b'E'),
            _ => false,
        };
        let (digits, rest) = self.rest.split_at((0..self.rest.len()).take_while(is_part).count());
        let number = std::str::from_utf8(digits).ok().and_then(|digits| digits.parse().ok());
        let number = number.ok_or_else(|| self.expected("a number"))?;
        self.rest = rest;
        Ok(number)
    }

    /// The arguments after `(`, with the closing parenthesis.
    fn call(&mut self, name: &[u8]) -> Result<Expression, CmdError> {
        let unknown = || CmdError::new(format!("Unknown function name '{}'", CmdError::excerpt(name)));
        let function = Function::named(name).ok_or_else(unknown)?;

        let mut arguments = Vec::new();
        while !self.take(")") {
            if !arguments.is_empty() {
                self.expect(",")?;
            }
            arguments.push(self.chain(0)?);
        }

        let arity = function.arity();
        if !arity.contains(&arguments.len()) {
            let expected = match arity.into_inner() {
                (least, most) if least == most => least.to_string(),
                (least, most) => format!("between {least} and {most}"),
            };
            return Err(CmdError::new(format!(
                "Function '{}' expects {expected} arguments, but got {}",
                CmdError::excerpt(name),
                arguments.len()
            )));
        }
        Ok(Expression::Call(function, arguments))
    }
}
