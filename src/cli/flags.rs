//! Creates a flag for every setting from the table of settings.

use std::ffi::OsString;

use clap::{Arg, ArgAction, ArgMatches, Args, Command, Error, FromArgMatches};
use quorate_common::config::{INERT, Kind, REPEATED, REPLICATED, Spec, WORDS, specs};

/// The settings that can come from the environment. Most are secrets.
const VARIABLES: [(&str, &str); 13] = [
    // A redis.conf cannot weaken it.
    ("appendfsync", "QUORATE_APPENDFSYNC"),
    ("requirepass", "QUORATE_REQUIREPASS"),
    ("requirepass-file", "QUORATE_REQUIREPASS_FILE"),
    ("secret", "QUORATE_SECRET"),
    ("secret-file", "QUORATE_SECRET_FILE"),
    ("admin-token", "QUORATE_ADMIN_TOKEN"),
    ("admin-token-file", "QUORATE_ADMIN_TOKEN_FILE"),
    ("viewer-token", "QUORATE_VIEWER_TOKEN"),
    ("viewer-token-file", "QUORATE_VIEWER_TOKEN_FILE"),
    ("backup-key-file", "QUORATE_BACKUP_KEY_FILE"),
    // In Kubernetes, a variable can be optional, but a flag cannot.
    ("expected-group", "QUORATE_EXPECTED_GROUP"),
    ("sentinel-requirepass", "QUORATE_SENTINEL_REQUIREPASS"),
    ("sentinel-requirepass-file", "QUORATE_SENTINEL_REQUIREPASS_FILE"),
];

/// Names and values given as flags, or as environment variables.
#[derive(Clone, Debug, Default)]
pub(super) struct SettingFlags(pub(super) Vec<(String, String)>);

impl FromArgMatches for SettingFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, Error> {
        let given = specs().filter_map(|spec| {
            let values = matches.get_occurrences::<String>(spec.name)?;
            let values = values.map(|words| words.map(String::as_str).collect::<Vec<_>>().join(" "));
            let separator = if spec.has(REPEATED) { "\n" } else { " " };
            Some((spec.name.to_owned(), values.collect::<Vec<_>>().join(separator)))
        });
        Ok(SettingFlags(given.collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Args for SettingFlags {
    fn augment_args(command: Command) -> Command {
        specs().fold(command, |command, spec| command.arg(flag(spec)))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

fn flag(spec: &'static Spec) -> Arg {
    let mut arg = Arg::new(spec.name)
        .long(spec.name)
        .value_name(placeholder(spec))
        .action(if spec.has(REPEATED) { ArgAction::Append } else { ArgAction::Set })
        .allow_negative_numbers(true)
        .help_heading(spec.topic);
    if spec.has(WORDS) {
        arg = arg.num_args(0..);
    }
    match spec.name {
        "initial-members" => {
            arg = arg.value_name("HOST:PORT,…").action(ArgAction::Append).num_args(1..).conflicts_with("join")
        }
        "rename-command" => arg = arg.value_names(["NAME", "\"\""]).num_args(1..=2),
        "join" => arg = arg.value_name("URL").action(ArgAction::Append).num_args(1..),
        _ => {}
    }
    if !spec.alias.is_empty() {
        arg = arg.alias(spec.alias);
    }
    if let Some((_, variable)) = VARIABLES.iter().find(|(name, _)| *name == spec.name) {
        arg = arg.env(*variable).hide_env_values(true);
    }
    if spec.has(INERT) {
        return arg.hide(true);
    }
    let mut help = spec.help.to_owned();
    if let Kind::Enum(words) = spec.kind {
        help += &format!(" [possible values: {}]", words.join(", "));
    }
    if !spec.default.is_empty() {
        help += &format!(" [default: {}]", spec.default);
    }
    if spec.has(REPLICATED) {
        help += " [tenant setting]";
    }
    arg.help(help)
}

fn placeholder(spec: &Spec) -> &'static str {
    match spec.kind {
        Kind::Bool => "yes|no",
        Kind::Int(..) | Kind::Octal(_) => "N",
        Kind::Memory(..) | Kind::MemoryOrPercent(_) => "SIZE",
        Kind::Millis(..) => "TIME",
        Kind::Enum(_) | Kind::Shaped(_) => "VALUE",
        Kind::Text if spec.name.ends_with("dir") => "DIR",
        Kind::Text if spec.name.ends_with("file") => "FILE",
        Kind::Text => "VALUE",
    }
}

/// Joins the addresses after `--bind` into one argument, because clap would take an optional one (`-::1`) for a flag.
pub(super) fn join_bind_addresses(arguments: impl Iterator<Item = OsString>) -> Vec<OsString> {
    let mut joined: Vec<OsString> = Vec::new();
    let mut is_binding = false;
    for argument in arguments {
        let text = argument.to_string_lossy();
        match joined.last_mut() {
            Some(last) if is_binding && !text.starts_with("--") && !["-h", "-V"].contains(&&*text) => {
                last.push(if last == "--bind" { "=" } else { " " });
                last.push(&argument);
            }
            _ => {
                is_binding = text == "--bind";
                joined.push(argument);
            }
        }
    }
    joined
}
