//! Rules as operators write them: the arguments of ACL SETUSER, and the lines of an ACL file.
//!
//! Passwords become digests here, so the keyspace and the log never see one.

use std::collections::BTreeMap;

use quorate_keyspace::acl::{DEFAULT, Definition, Digest, Passwords, RuleError, Vocabulary, has_spaces};
use quorate_keyspace::error::CmdError;
use sha2::{Digest as _, Sha256};

use crate::config::wide_encoding;

/// Maximum number of a user's rules, and their maximum size. Each new rule is compared with all earlier ones.
const MAX_RULES: usize = 10_000;
const MAX_RULE_BYTES: usize = 1 << 20;

/// The rules that are plain words, except for the shortest.
const KEYWORDS: &str = "allchannels allcommands alldbs allkeys clearselectors nocommands nopass reset resetchannels resetdbs \
    resetkeys resetpass sanitize-payload skip-sanitize-payload";

/// Definitions by name.
pub type UserList = BTreeMap<Vec<u8>, Definition>;

/// The digest of a password.
pub fn digest(password: &[u8]) -> Digest {
    let bytes = Sha256::digest(password);
    std::array::from_fn(|at| b"0123456789abcdef"[usize::from(bytes[at / 2] >> (4 - at % 2 * 4) & 0xf)])
}

/// Joins the words of each selector. The error is the word that opens one without an end.
fn join_selectors<'a>(mut words: impl Iterator<Item = &'a [u8]>) -> Result<Vec<Vec<u8>>, &'a [u8]> {
    let mut rules = Vec::new();
    while let Some(first) = words.next() {
        let mut rule = first.to_vec();
        while rule.starts_with(b"(") && !rule.ends_with(b")") {
            rule.push(b' ');
            rule.extend_from_slice(words.next().ok_or(first)?);
        }
        rules.push(rule);
    }
    Ok(rules)
}

/// Applies rules. `configured` are the passwords of `requirepass`, which a rule about passwords starts from.
///
/// # Errors
/// Redis' text for ACL SETUSER, without a password. The definition must then be discarded.
pub fn apply_rules(
    definition: &mut Definition,
    words: &[&[u8]],
    configured: &Passwords,
    vocabulary: Vocabulary<'_>,
) -> Result<(), String> {
    apply_hiding(definition, words, configured, vocabulary, &|_| false)
}

/// Applies rules to a definition. The error does not show the words for which `hides` is true.
fn apply_hiding(
    definition: &mut Definition,
    words: &[&[u8]],
    configured: &Passwords,
    vocabulary: Vocabulary<'_>,
    hides: &dyn Fn(&[u8]) -> bool,
) -> Result<(), String> {
    let is_too_large = |count: usize, bytes: usize| count > MAX_RULES || bytes > MAX_RULE_BYTES;
    let too_large = || format!("A user can have at most {MAX_RULES} rules of 1 MB together; nothing was changed");
    let count = |words: &[&[u8]]| words.iter().map(|word| word.split(u8::is_ascii_whitespace).count()).sum();
    if is_too_large(count(words), words.iter().map(|word| word.len()).sum()) {
        return Err(too_large());
    }
    let rules = join_selectors(words.iter().copied())
        .map_err(|first| format!("Unmatched parenthesis in acl selector starting at '{}'.", CmdError::shown(first)))?;
    for rule in rules {
        if matches!(rule[..], [b'>' | b'<' | b'#' | b'!', ..]) && definition.passwords.follow_requirepass() {
            definition.passwords = configured.clone();
        }
        let applied = match &rule[..] {
            [b'>', password @ ..] => definition.apply(&[b"#", &digest(password)[..]].concat(), vocabulary),
            [b'<', password @ ..] => definition.apply(&[b"!", &digest(password)[..]].concat(), vocabulary),
            rule => definition.apply(rule, vocabulary),
        };
        applied.map_err(|error| invalid(&rule, error, hides))?;
    }
    let encoded = definition.encode();
    if is_too_large(count(&[&encoded]), encoded.len()) { Err(too_large()) } else { Ok(()) }
}

/// Errors end up in logs, so they show no password, also if it is in a selector by mistake.
fn invalid(rule: &[u8], error: RuleError, hides: &dyn Fn(&[u8]) -> bool) -> String {
    let words = rule.split(|byte| *byte == b' ').map(|word| match word {
        [sign @ (b'>' | b'<'), ..] => format!("{}(redacted)", char::from(*sign)),
        word if hides(word) => "(redacted)".to_owned(),
        word => CmdError::shown(word).into_owned(),
    });
    let shown: Vec<String> = words.take(if rule.starts_with(b"(") { 32 } else { 1 }).collect();
    format!("Error in ACL SETUSER modifier '{}': {error}", shown.join(" "))
}

/// Whether a word among the rules of a line may be a password without its sign, or a part of one.
fn may_be_password(word: &[u8], rules: &[&[u8]]) -> bool {
    let is_permission = |word: &[u8]| word.first().is_some_and(|sign| b"+-~%&(".contains(sign));
    let text = String::from_utf8_lossy(word).to_ascii_lowercase();
    let text = text.trim_end_matches(')');
    let is_misspelled = KEYWORDS.split(' ').any(|keyword| strsim::osa_distance(keyword, text) <= keyword.len() / 5);
    let is_databases = text.strip_prefix("db=").is_some_and(|list| !list.contains(char::is_alphabetic));
    // It begins like a rule, and the line has gone on from its passwords to permissions.
    let before = rules.iter().take_while(|rule| **rule != word);
    let mut after_password = before.skip_while(|rule| !matches!(**rule, [b'>' | b'#', ..] | b"nopass"));
    let is_among_permissions = after_password.any(|rule| is_permission(rule))
        && ["all", "reset", "@"].iter().any(|begin| text.starts_with(begin))
        && word.iter().all(|byte| byte.is_ascii_lowercase() || b"@-)".contains(byte));
    !(text.is_empty() || is_permission(word) || is_misspelled || is_databases || is_among_permissions)
}

/// The lines of a text. They may end with LF, CR LF or CR: otherwise a comment could hide the rest of the file.
fn lines_of(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    let lines = text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(text).split(|byte| *byte == b'\n');
    lines.flat_map(|line| line.trim_ascii_end().split(|byte| *byte == b'\r'))
}

/// A user's line in ACL LIST and in an ACL file.
pub fn line_of(name: &[u8], definition: &Definition) -> Vec<u8> {
    [vec![b"user".to_vec(), name.to_vec()], definition.rules()].concat().join(&b' ')
}

/// Parses an ACL file. Without a line for it, `default` may do everything, and `requirepass` governs it.
///
/// # Errors
/// The first problem, with `origin` and the number of its line.
pub fn parse_users(origin: &str, text: &[u8], vocabulary: Vocabulary<'_>) -> Result<UserList, String> {
    if let Some(encoding) = wide_encoding(text) {
        return Err(format!("{origin} is encoded in {encoding}: save it as UTF-8"));
    }
    let mut users = UserList::new();
    for (line, number) in lines_of(text).zip(1..) {
        let words: Vec<&[u8]> = line.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty()).collect();
        let (name, rules) = match &words[..] {
            [] | [[b'#', ..], ..] => continue,
            [user, name, rules @ ..] if user.eq_ignore_ascii_case(b"user") && !has_spaces(name) => (name, rules),
            _ => return Err(format!("{origin}:{number} should start with user keyword followed by the username")),
        };
        let mut definition = Definition::new(vocabulary.all_channels);
        apply_hiding(&mut definition, rules, &Passwords::Any, vocabulary, &|word| may_be_password(word, rules))
            .map_err(|error| format!("{origin}:{number}: {error}"))?;
        if users.insert(name.to_vec(), definition).is_some() {
            return Err(format!("{origin}: Duplicate user '{}' found on line {number}", CmdError::shown(name)));
        }
    }
    users.entry(DEFAULT.into()).or_insert_with(Definition::of_default);
    Ok(users)
}

#[cfg(test)]
mod tests {
    use quorate_keyspace::acl::Named;

    use super::*;

    const VOCABULARY: Vocabulary<'static> =
        Vocabulary { lookup: &|name| (name == b"get").then_some(Named::Command), all_channels: false };

    fn lines(text: &str) -> Result<Vec<String>, String> {
        let users = parse_users("users.acl", text.as_bytes(), VOCABULARY)?;
        Ok(users.iter().map(|(name, user)| String::from_utf8(line_of(name, user)).unwrap()).collect())
    }

    #[test]
    fn a_file_may_be_written_as_people_write_it() {
        let hash = "2bb80d537b1da3e38bd30361aa855686bde0eacd7162fef6a25fe97bf527a25b";
        let wanted =
            format!("user a on sanitize-payload #{hash} ~k* resetchannels -@all (%R~x resetchannels -@all +get)");
        for text in [
            "user a on >secret ~k* (%R~x +get)",
            "\u{feff}# The shop\r\n\r\n  USER\ta  on >secret ~k* ( %r~x  +GET ) \r\n",
            "# The shop\ruser a on >secret ~k* (%R~x +get)\r",
            "# Edited\n# later\ruser a on >secret ~k* alldbs (%R~x alldbs +get)\r\n",
            &wanted,
        ] {
            assert_eq!(lines(text).unwrap()[0], wanted, "{text}");
        }
    }

    #[test]
    fn an_error_names_the_encoding() {
        let text = "\u{feff}# The shop\r\nuser a on\r\n";
        for text in [text, &text[3..]] {
            for (bytes, encoding) in [
                (text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>(), "UTF-16"),
                (text.encode_utf16().flat_map(u16::to_be_bytes).collect(), "UTF-16"),
                (text.chars().map(u32::from).flat_map(u32::to_le_bytes).collect(), "UTF-32"),
            ] {
                assert!(parse_users("users.acl", &bytes, VOCABULARY).unwrap_err().contains(encoding), "{bytes:?}");
            }
        }
    }

    #[test]
    fn an_error_shows_a_word_unless_it_may_be_a_password() {
        for (rules, shown) in [
            ("on allkey", "'allkey'"),
            (">secret AllComands", "'AllComands'"),
            ("db=1,", "'db=1,'"),
            ("nopass ~* allthings +get", "'allthings'"),
            (">secret ~* @read", "'@read'"),
            ("(allkeys +nothing)", "'(allkeys +nothing)'"),
            (">my secret ~*", "'(redacted)'"),
            ("~* +get secret", "'(redacted)'"),
            ("#secret", "'(redacted)'"),
            (">one ~* secret", "'(redacted)'"),
            ("(+get secret)", "'(+get (redacted)'"),
        ] {
            let error = lines(&format!("# One\r\n# Two\ruser a {rules}")).unwrap_err();
            assert!(error.starts_with("users.acl:3: ") && error.contains(shown), "{rules}: {error}");
        }
    }

    #[test]
    fn an_error_names_its_line_and_no_password() {
        for (text, error) in [
            ("\nusr a >secret", "users.acl:2 should start with user keyword followed by the username"),
            ("user a secret", "users.acl:1: Error in ACL SETUSER modifier '(redacted)': Syntax error"),
            ("user a\nuser a >secret", "users.acl: Duplicate user 'a' found on line 2"),
            ("user a (+get >secret", "users.acl:1: Unmatched parenthesis in acl selector starting at '(+get'."),
            (
                "user a (+get >secret )",
                "users.acl:1: Error in ACL SETUSER modifier '(+get >(redacted) )': Syntax error",
            ),
        ] {
            assert_eq!(lines(text).unwrap_err(), error);
        }
        assert!(lines(&format!("user a {}", "on ".repeat(MAX_RULES + 1))).unwrap_err().contains("at most"));
    }
}
