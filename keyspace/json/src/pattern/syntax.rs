//! Parses a pattern within limits of memory and work.
//!
//! The syntax tree is proportional to the text, but its translation is not: `\w` becomes 800 ranges, and `(?i)` visits
//! each character of a class. Nothing can interrupt the translation, so a pass over the tree pays for it first.

use regex_syntax::ast::parse::ParserBuilder;
use regex_syntax::ast::{self, Ast, ClassPerl, ClassPerlKind, ClassSetBinaryOp, ClassSetItem, Flag, Flags};
use regex_syntax::hir::Hir;
use regex_syntax::hir::translate::Translator;

use crate::document::Document;
use crate::error::{Error, Result};

const MAX_TEXT_BYTES: usize = 16 << 10;
/// The compiler recurses for each level.
const MAX_NESTING: u32 = 100;
/// The ranges of all classes of a pattern, which take 8 bytes each.
const MAX_RANGES: usize = 1 << 18;

/// Upper bounds from Unicode: all characters, the ranges of a named class, and the characters that have another case.
const ALL_CHARS: usize = 0x11_0000;
const NAMED_RANGES: usize = 1000;
const CASED_CHARS: usize = 3000;

/// The work for any pattern, for a byte of it, for a class with a name, for a range in a union, and for a folded
/// character.
const PATTERN_WORK: usize = 2000;
const BYTE_WORK: usize = 500;
const NAMED_WORK: usize = 200_000;
const RANGE_WORK: usize = 10;
const FOLD_WORK: usize = 6;

pub(super) enum Parsed {
    Valid(Hir),
    /// With the reason.
    Malformed(String),
}

/// Fails if the pattern exceeds a limit.
pub(super) fn parse(source: &str, document: &Document<'_>) -> Result<Parsed> {
    if source.len() > MAX_TEXT_BYTES {
        return Err(too_large("16 KB"));
    }
    document.spend(PATTERN_WORK + BYTE_WORK * source.len())?;

    let tree = match ParserBuilder::new().nest_limit(MAX_NESTING).build().parse(source) {
        Ok(tree) => tree,
        Err(error) if matches!(error.kind(), ast::ErrorKind::NestLimitExceeded(_)) => {
            return Err(too_large(&format!("{MAX_NESTING} levels")));
        }
        Err(error) => return Ok(Parsed::Malformed(error.kind().to_string())),
    };
    ast::visit(&tree, ClassMeter { document, folds_case: false, ranges: 0, chars: 0 })?;

    Ok(match Translator::new().translate(source, &tree) {
        Ok(expression) => Parsed::Valid(expression),
        Err(error) => Parsed::Malformed(error.kind().to_string()),
    })
}

pub(super) fn too_large(limit: &str) -> Error {
    Error(format!("ERR the regular expression exceeds the limit of {limit}; nothing was changed. Use a simpler one"))
}

/// Pays for the classes of a pattern. All its counts are upper bounds.
struct ClassMeter<'m, 'a> {
    document: &'m Document<'a>,
    /// Whether `(?i)` has occurred so far.
    folds_case: bool,
    /// The ranges of all classes so far.
    ranges: usize,
    /// The characters of the current outermost class.
    chars: usize,
}

impl ClassMeter<'_, '_> {
    fn note_flags(&mut self, flags: Option<&Flags>) {
        self.folds_case |= flags.and_then(|flags| flags.flag_state(Flag::CaseInsensitive)) == Some(true);
    }

    /// Pays for a union, which may sort all earlier ranges again.
    fn add_class(&mut self, ranges: usize) -> Result<()> {
        self.ranges += ranges;
        if self.ranges > MAX_RANGES {
            return Err(too_large("2 MB for its character classes"));
        }
        self.document.spend(RANGE_WORK * self.ranges.min(MAX_TEXT_BYTES))
    }

    fn add_perl_class(&mut self, class: &ClassPerl) -> Result<()> {
        let (ranges, chars) = match class.kind {
            ClassPerlKind::Digit | ClassPerlKind::Space => (100, 1000),
            ClassPerlKind::Word => (NAMED_RANGES, 150_000),
        };
        self.chars += if class.negated { ALL_CHARS } else { chars };
        self.add_class(ranges)
    }

    fn add_named_class(&mut self) -> Result<()> {
        self.document.spend(NAMED_WORK)?;
        self.chars = ALL_CHARS;
        self.add_class(NAMED_RANGES)?;
        self.end_class()
    }

    /// The translation folds the case of each class when it is complete.
    fn end_class(&mut self) -> Result<()> {
        let folded = if self.folds_case { self.chars.min(ALL_CHARS) } else { 0 };
        self.document.spend(FOLD_WORK * folded)?;
        self.add_class(folded.min(CASED_CHARS))
    }
}

impl ast::Visitor for ClassMeter<'_, '_> {
    type Output = ();
    type Err = Error;

    fn finish(self) -> Result<()> {
        Ok(())
    }

    fn visit_pre(&mut self, tree: &Ast) -> Result<()> {
        match tree {
            Ast::Flags(set) => self.note_flags(Some(&set.flags)),
            Ast::Group(group) => self.note_flags(group.flags()),
            Ast::ClassBracketed(_) => self.chars = 0,
            _ => {}
        }
        Ok(())
    }

    fn visit_post(&mut self, tree: &Ast) -> Result<()> {
        match tree {
            Ast::ClassPerl(class) => self.add_perl_class(class),
            Ast::ClassUnicode(_) => self.add_named_class(),
            Ast::ClassBracketed(_) => self.end_class(),
            _ => Ok(()),
        }
    }

    fn visit_class_set_item_post(&mut self, item: &ClassSetItem) -> Result<()> {
        match item {
            ClassSetItem::Empty(_) | ClassSetItem::Union(_) => {}
            ClassSetItem::Literal(_) => {
                self.ranges += 1;
                self.chars += 1;
            }
            ClassSetItem::Range(range) => {
                self.ranges += 1;
                self.chars += range.end.c as usize - range.start.c as usize + 1;
            }
            ClassSetItem::Ascii(class) => {
                self.add_class(8)?;
                self.chars += if class.negated { ALL_CHARS } else { 128 };
            }
            ClassSetItem::Perl(class) => self.add_perl_class(class)?,
            ClassSetItem::Unicode(_) => self.add_named_class()?,
            ClassSetItem::Bracketed(class) => {
                self.end_class()?;
                if class.negated {
                    self.chars = ALL_CHARS;
                }
            }
        }
        Ok(())
    }

    /// Both sides of `&&`, `--` and `~~` are classes.
    fn visit_class_set_binary_op_post(&mut self, _: &ClassSetBinaryOp) -> Result<()> {
        self.end_class()?;
        self.end_class()
    }
}
