//! Derives colocation rules from the common prefix of the keys that a script has used.
//!
//! Invariant: a script can catch and store an error with this advice, so changing the advice needs a new feature level.

use super::MAX_RULE_BYTES;

/// A shorter word is probably common to the keys by accident.
const SHORTEST_WORD: usize = 3;

/// A rule that gives one slot to all keys with this prefix. It keeps the first name, and has a `*` for each further one
/// that ends with a colon, so that it also covers other queues or users.
pub fn rule_for(prefix: &[u8]) -> Option<String> {
    let is_letter = |byte: &&u8| byte.is_ascii_alphabetic() || matches!(byte, b'_' | b'-');
    let (len, shortest) = match prefix.iter().position(|byte| *byte == b':') {
        Some(colon) => (colon + 1, 1),
        None => (prefix.iter().take_while(is_letter).count(), SHORTEST_WORD),
    };
    let (name, rest) = prefix.split_at(len);
    let is_literal = name.iter().all(|byte| byte.is_ascii_graphic() && *byte != b'*');
    let name = str::from_utf8(name).ok().filter(|_| is_literal && (shortest..=MAX_RULE_BYTES).contains(&len))?;
    let further = rest.iter().filter(|byte| **byte == b':').count().min((MAX_RULE_BYTES - len) / 2);
    Some(name.to_owned() + &"*:".repeat(further))
}

/// The command that adds rules to the `present` ones, and sets the number of shards.
pub fn command(tenant: &str, added: &[String], present: &[String], shards: &str) -> String {
    format!("{} --shards {shards}", command_for_rules(tenant, added, present))
}

/// The command that adds rules to the `present` ones. It leaves out each rule that a shorter one covers.
pub(crate) fn command_for_rules(tenant: &str, added: &[String], present: &[String]) -> String {
    let all: Vec<&String> = added.iter().chain(present).collect();
    let mut command = format!("quorate tenant set {tenant}");
    for (at, rule) in all.iter().enumerate() {
        // An operator may have put a longer rule before a shorter one on purpose.
        let earlier = if at < added.len() { &all[..] } else { &all[..at] };
        let is_covered = earlier.iter().any(|other| other.len() < rule.len() && rule.starts_with(other.as_str()));
        if !is_covered && !all[..at].contains(rule) {
            command += &format!(" --colocate {}", quoted(rule));
        }
    }
    command
}

/// A rule as one word of a shell.
pub fn quoted(rule: &str) -> String {
    format!("'{}'", rule.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_covers_the_other_queues_of_a_library() {
        for (prefix, rule) in [
            ("bull:my-queue:", Some("bull:*:")),
            ("app:bull:mail:12", Some("app:*:*:")),
            ("bull:ma", Some("bull:")),
            ("dramatiq", Some("dramatiq")),
            ("asgispecific.0a1b!$inflight", Some("asgispecific")),
            ("s", None),
            ("", None),
            ("a*b:", None),
            ("a\r\nb:", None),
        ] {
            assert_eq!(rule_for(prefix.as_bytes()).as_deref(), rule, "{prefix}");
        }
    }

    #[test]
    fn the_command_keeps_the_rules_that_are_still_needed() {
        let added = ["bull:*:", "bull:"].map(str::to_owned);
        let present = ["bull:*:", "it's:a", "it's"].map(str::to_owned);
        assert_eq!(
            command("shop", &added, &present, "4"),
            r"quorate tenant set shop --colocate 'bull:' --colocate 'it'\''s:a' --colocate 'it'\''s' --shards 4"
        );
    }
}
