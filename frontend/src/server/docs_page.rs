//! Generates `docs/commands.md` from the command tables, so that it always agrees with COMMAND DOCS.

use std::fmt::Write;

use quorate_keyspace::spec::{Arg, ArgKind, Group, flag};

use super::REDIS_VERSION;
use super::catalog;
use crate::dispatch::Entry;

/// The groups, in the order of the page.
const GROUPS: &[(Group, &str)] = &[
    (Group::Generic, "Keys"),
    (Group::String, "Strings"),
    (Group::Bitmap, "Bitmaps"),
    (Group::Hash, "Hashes"),
    (Group::List, "Lists"),
    (Group::Set, "Sets"),
    (Group::SortedSet, "Sorted sets"),
    (Group::Geo, "Geo"),
    (Group::Hyperloglog, "HyperLogLog"),
    (Group::Stream, "Streams"),
    (Group::Json, "JSON"),
    (Group::Bloom, "Bloom filters"),
    (Group::Search, "Search"),
    (Group::Pubsub, "Publish and subscribe"),
    (Group::Scripting, "Scripts"),
    (Group::Transactions, "Transactions"),
    (Group::Connection, "Connections"),
    (Group::Cluster, "Cluster"),
    (Group::Sentinel, "Sentinel"),
    (Group::Server, "Server"),
];

/// The whole page, in Markdown.
pub fn page() -> String {
    let runnable = |entry: &&Entry| entry.subcommands.is_empty();
    let (commands, count) = (catalog().entries(), catalog().entries().iter().filter(runnable).count());
    let mut page = format!(
        "# Commands\n\nQuorate implements {count} commands and subcommands of Redis {REDIS_VERSION}. `COMMAND DOCS` \
         returns the same information. *Since* is the version of Redis that introduced the command.\n\n\
         This page is generated from the command tables. To update it, run `UPDATE=1 cargo test -p quorate-frontend --lib docs_page`.\n"
    );
    for (group, title) in GROUPS {
        let mut of_group: Vec<&Entry> =
            commands.iter().filter(runnable).filter(|entry| entry.meta.group == *group).collect();
        if of_group.is_empty() {
            continue;
        }
        of_group.sort_by(|a, b| a.full_name.cmp(&b.full_name));
        let _ = write!(page, "\n## {title}\n\n| Syntax | What it does | Since | Flags | Complexity |\n");
        page.push_str("|---|---|---|---|---|\n");
        for entry in of_group {
            row(entry, &mut page);
        }
    }
    page
}

fn row(entry: &Entry, page: &mut String) {
    let meta = entry.meta;
    let flags: Vec<&str> =
        flag::NAMES.iter().filter(|(bit, _)| entry.flags & bit != 0).map(|(_, name)| *name).collect();
    let mut summary = meta.summary.to_owned();
    if let Some(deprecated) = meta.deprecated {
        let _ = write!(summary, " Deprecated since {}: {}.", deprecated.since, deprecated.replaced_by);
    }
    let cells = [summary, meta.since.to_owned(), flags.join(" "), meta.complexity.to_owned()];
    let _ = write!(page, "| {} ", code(&syntax(entry)));
    for cell in cells {
        let _ = write!(page, "| {} ", cell.replace('|', "\\|"));
    }
    page.push_str("|\n");
}

/// Escapes `|`, which would end a table cell even between backticks.
fn code(text: &str) -> String {
    format!("`{}`", text.replace('|', "\\|"))
}

/// The syntax of a command in the style of Redis' documentation.
fn syntax(entry: &Entry) -> String {
    let mut text = entry.full_name.to_uppercase().replace('|', " ");
    for arg in entry.meta.args {
        text.push(' ');
        one(arg, &mut text);
    }
    text
}

fn one(arg: &Arg, text: &mut String) {
    let mut item = value(arg);
    if let Some(token) = arg.token.filter(|_| arg.kind != ArgKind::PureToken) {
        // An empty token is shown as a pair of quotes, as in Redis.
        let token = if token.is_empty() { "\"\"" } else { token };
        item = format!("{token} {item}");
    }
    if arg.is_multiple {
        let more = if arg.repeats_token || arg.token.is_none() { item.clone() } else { value(arg) };
        let _ = write!(item, " [{more} ...]");
    }
    if arg.is_optional {
        item = format!("[{item}]");
    }
    text.push_str(&item);
}

fn value(arg: &Arg) -> String {
    let parts = |separator: &str| {
        let parts: Vec<String> = arg
            .args
            .iter()
            .map(|part| {
                let mut text = String::new();
                one(part, &mut text);
                text
            })
            .collect();
        parts.join(separator)
    };
    match arg.kind {
        // An optional argument is in brackets already.
        ArgKind::OneOf if arg.is_optional => parts(" | "),
        ArgKind::OneOf => format!("<{}>", parts(" | ")),
        ArgKind::Block => parts(" "),
        ArgKind::PureToken => arg.token.unwrap_or(arg.name).to_owned(),
        _ => arg.display.unwrap_or(arg.name).to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn syntax_of(name: &str) -> String {
        syntax(catalog().lookup_full(name.as_bytes()).expect("a command"))
    }

    #[test]
    fn syntax_matches_the_style_of_redis_documentation() {
        assert_eq!(syntax_of("get"), "GET key");
        assert_eq!(
            syntax_of("set"),
            "SET key value [NX | XX | IFEQ ifeq-value | IFNE ifne-value | IFDEQ ifdeq-digest | IFDNE ifdne-digest] [GET] \
             [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | KEEPTTL]"
        );
        assert_eq!(syntax_of("mset"), "MSET key value [key value ...]");
        assert_eq!(syntax_of("client|reply"), "CLIENT REPLY <ON | OFF | SKIP>");
        assert_eq!(syntax_of("copy"), "COPY source destination [DB destination-db] [REPLACE]");
    }

    #[test]
    fn every_command_is_in_a_group_of_the_page() {
        let page = page();
        for entry in catalog().entries().iter().filter(|entry| entry.subcommands.is_empty()) {
            assert!(page.contains(&code(&syntax(entry))), "{} is missing", entry.full_name);
        }
    }

    #[test]
    fn the_page_is_current() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/commands.md");
        let wanted = page();
        if std::env::var_os("UPDATE").is_some() {
            std::fs::write(path, &wanted).expect("docs/commands.md is written");
        }
        let found = std::fs::read_to_string(path).unwrap_or_default();
        let differs = found.lines().zip(wanted.lines()).find(|(found, wanted)| found != wanted);
        assert!(found == wanted, "docs/commands.md is stale (UPDATE=1 rewrites it), first difference: {differs:?}");
    }
}
