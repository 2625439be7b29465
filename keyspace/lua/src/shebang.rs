//! The first line of a script (`#!lua flags=…`) or a library (`#!lua name=…`).

use crate::api::Flags;
use crate::functions::{NAME_ERROR, add_flag, is_name};

/// Splits a line into words like Redis' inline commands: quotes keep blanks, and a backslash in them the next
/// character. Returns `None` if a quote does not end.
fn words(line: &[u8]) -> Option<Vec<Vec<u8>>> {
    let mut words = Vec::new();
    let mut word: Option<Vec<u8>> = None;
    let mut quote = None;
    let mut bytes = line.iter().copied();
    while let Some(byte) = bytes.next() {
        match quote {
            Some(end) if byte == end => quote = None,
            Some(_) => word.get_or_insert_default().push(if byte == b'\\' { bytes.next()? } else { byte }),
            None if matches!(byte, b'"' | b'\'') => {
                quote = Some(byte);
                word.get_or_insert_default();
            }
            None if byte.is_ascii_whitespace() || byte == 0 => words.extend(word.take()),
            None => word.get_or_insert_default().push(byte),
        }
    }
    words.extend(word);
    quote.is_none().then_some(words)
}

/// Returns where the code starts, which is the end of the first line, and the flags, if there is a shebang.
///
/// # Errors
/// The message, if it is not one for a script.
pub fn of_script(source: &[u8]) -> Result<(usize, Option<Flags>), Vec<u8>> {
    if !source.starts_with(b"#!") {
        return Ok((0, None));
    }
    let end = source.iter().position(|byte| *byte == b'\n').ok_or(b"Invalid script shebang")?;
    let words = words(&source[..end]).unwrap_or_default();
    let Some((engine, options)) = words.split_first() else { return Err(b"Invalid engine in script shebang".into()) };
    if engine != b"#!lua" {
        return Err([b"Unexpected engine in script shebang: ", &engine[..]].concat());
    }
    let mut flags = Flags::default();
    for option in options {
        let Some(names) = option.strip_prefix(b"flags=") else {
            return Err([b"Unknown lua shebang option: ", &option[..]].concat());
        };
        for name in names.split(|byte| *byte == b',').filter(|_| !names.is_empty()) {
            if !add_flag(&mut flags, name) {
                return Err([b"Unexpected flag in script shebang: ", name].concat());
            }
        }
    }
    Ok((end, Some(flags)))
}

/// Returns what a script declares about itself: `None` if it has no shebang, or a wrong one.
pub fn declared_flags(source: &[u8]) -> Option<Flags> {
    of_script(source).ok()?.1
}

/// Returns where the code of a library starts, and its name.
///
/// # Errors
/// The message, if there is no shebang for a library.
pub fn of_library(source: &[u8]) -> Result<(usize, Vec<u8>), Vec<u8>> {
    if !source.starts_with(b"#!") {
        return Err(b"Missing library metadata".into());
    }
    let end = source.iter().position(|byte| *byte == b'\n').ok_or(b"Invalid library metadata")?;
    let words = words(&source[..end]).unwrap_or_default();
    let Some((engine, options)) = words.split_first() else { return Err(b"Invalid library metadata".into()) };
    let mut name = None;
    for option in options {
        match option.split_at_checked(5) {
            Some((key, _)) if key.eq_ignore_ascii_case(b"name=") && name.is_some() => {
                return Err(b"Invalid metadata value, name argument was given multiple times".into());
            }
            Some((key, value)) if key.eq_ignore_ascii_case(b"name=") => name = Some(value.to_vec()),
            _ => return Err([b"Invalid metadata value given: ", &option[..]].concat()),
        }
    }
    let name = name.ok_or(b"Library name was not given")?;
    if !is_name(&name) {
        return Err(NAME_ERROR.into());
    }
    let engine = engine.get(2..).unwrap_or_default();
    if !engine.eq_ignore_ascii_case(b"lua") {
        return Err([b"Engine '", engine, b"' not found"].concat());
    }
    Ok((end, name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shebangs_of_scripts() {
        assert_eq!(of_script(b"return 1"), Ok((0, None)));
        let flags = Flags { no_writes: true, allow_stale: true, ..Flags::default() };
        assert_eq!(of_script(b"#!lua flags=no-writes,allow-stale\nreturn 1"), Ok((33, Some(flags))));
        assert_eq!(of_script(b"#!lua flags=\n"), Ok((12, Some(Flags::default()))));
        for (source, error) in [
            ("#!lua", "Invalid script shebang"),
            ("#!lua \"x\n", "Invalid engine in script shebang"),
            ("#!not-lua\n", "Unexpected engine in script shebang: #!not-lua"),
            ("#!lua flags=bad-flag\n", "Unexpected flag in script shebang: bad-flag"),
            ("#!lua unknown=1\n", "Unknown lua shebang option: unknown=1"),
        ] {
            assert_eq!(of_script(source.as_bytes()), Err(error.into()), "{source}");
        }
    }

    #[test]
    fn shebangs_of_libraries() {
        assert_eq!(of_library(b"#!lua NAME=\"a_1\"\ncode"), Ok((16, b"a_1".into())));
        for (source, error) in [
            ("return 1", "Missing library metadata"),
            ("#!lua name=x", "Invalid library metadata"),
            ("#!lua\n", "Library name was not given"),
            ("#!lua name=x name=y\n", "Invalid metadata value, name argument was given multiple times"),
            ("#!lua foo=x\n", "Invalid metadata value given: foo=x"),
            ("#!lua name=a-b\n", NAME_ERROR),
            ("#!js name=x\n", "Engine 'js' not found"),
        ] {
            assert_eq!(of_library(source.as_bytes()), Err(error.into()), "{source}");
        }
    }
}
