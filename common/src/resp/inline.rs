//! Inline requests: a line of words, as typed into telnet. The quoting rules are those of redis-cli and redis.conf, so
//! [`split_args`] also serves other code that splits such lines.

/// True for blanks between words, like C's `isspace`.
fn is_blank(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\n' | 0x0b | 0x0c | b'\r')
}

/// True for bytes that end an unquoted word. Unlike [`is_blank`], this excludes vertical tab and form feed.
fn ends_word(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\n' | b'\r')
}

/// Finds the words of a line without quotes, as ranges. Returns `None` if there are quotes: then use [`split_args`].
pub(super) fn plain_words(line: &[u8], mut word: impl FnMut(usize, usize)) -> Option<()> {
    if memchr::memchr2(b'"', b'\'', line).is_some() {
        return None;
    }
    let mut at = 0;
    loop {
        while at < line.len() && is_blank(line[at]) {
            at += 1;
        }
        if at == line.len() {
            return Some(());
        }
        let start = at;
        while at < line.len() && !ends_word(line[at]) {
            at += 1;
        }
        word(start, at);
    }
}

/// Splits a line into words. Double quotes support `\n \r \t \b \a \xHH` and `\` before any other byte; single quotes
/// only `\'`. A closing quote must be followed by a blank or the end.
///
/// Returns `None` if the quotes are unbalanced.
pub fn split_args(line: &[u8]) -> Option<Vec<Vec<u8>>> {
    let mut words = Vec::new();
    let mut at = 0;
    loop {
        while at < line.len() && is_blank(line[at]) {
            at += 1;
        }
        if at == line.len() {
            return Some(words);
        }
        let mut word = Vec::new();
        // A word may consist of several parts: ab"cd" is abcd.
        while at < line.len() && !ends_word(line[at]) {
            match line[at] {
                b'"' => {
                    at = double_quoted(line, at + 1, &mut word)?;
                    break;
                }
                b'\'' => {
                    at = single_quoted(line, at + 1, &mut word)?;
                    break;
                }
                byte => {
                    word.push(byte);
                    at += 1;
                }
            }
        }
        words.push(word);
    }
}

/// Reads after an opening quote. Returns the position after the closing one.
fn double_quoted(line: &[u8], mut at: usize, word: &mut Vec<u8>) -> Option<usize> {
    loop {
        match &line[at..] {
            [b'\\', b'x', high, low, ..] if high.is_ascii_hexdigit() && low.is_ascii_hexdigit() => {
                word.push(hex(*high) << 4 | hex(*low));
                at += 4;
            }
            [b'\\', escaped, ..] => {
                word.push(match escaped {
                    b'n' => b'\n',
                    b'r' => b'\r',
                    b't' => b'\t',
                    b'b' => 0x08,
                    b'a' => 0x07,
                    other => *other,
                });
                at += 2;
            }
            [b'"', rest @ ..] => return closed(rest, at),
            [byte, ..] => {
                word.push(*byte);
                at += 1;
            }
            [] => return None,
        }
    }
}

/// Like [`double_quoted`], for single quotes.
fn single_quoted(line: &[u8], mut at: usize, word: &mut Vec<u8>) -> Option<usize> {
    loop {
        match &line[at..] {
            [b'\\', b'\'', ..] => {
                word.push(b'\'');
                at += 2;
            }
            [b'\'', rest @ ..] => return closed(rest, at),
            [byte, ..] => {
                word.push(*byte);
                at += 1;
            }
            [] => return None,
        }
    }
}

fn closed(rest: &[u8], quote: usize) -> Option<usize> {
    match rest.first() {
        Some(&byte) if !is_blank(byte) => None,
        _ => Some(quote + 1),
    }
}

fn hex(digit: u8) -> u8 {
    match digit {
        b'0'..=b'9' => digit - b'0',
        b'a'..=b'f' => digit - b'a' + 10,
        _ => digit - b'A' + 10,
    }
}
