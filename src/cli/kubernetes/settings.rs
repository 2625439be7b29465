//! Validates the members' flags, and applies those that are replicated.
//!
//! The flag of a replicated setting counts only when a cluster is created. So `finish` sets each one whose value in the
//! chart has changed. It leaves the others alone, and with them whatever an operator has set with `CONFIG SET`.

use std::collections::BTreeMap;

use anyhow::{Context, bail};
use clap::{Args, Command, FromArgMatches};
use quorate_common::config::{REPLICATED, Settings, Spec, specs};
use quorate_frontend::server::{check_disabled_commands, configured_users};

use super::hook::{Hook, Plan};
use super::objects::Record;
use super::steps::Rejection;
use crate::cli::flags::SettingFlags;
use crate::cli::http::Problem;

/// Settings with the values that the hooks have given them. `None`: a hook was about to change the value, so it is
/// unknown.
type Applied = BTreeMap<String, Option<String>>;

/// Splits `--NAME=VALUE`.
fn split(flag: &str) -> Option<(&str, &str)> {
    flag.strip_prefix("--")?.split_once('=')
}

pub(super) fn flag_value<'a>(flags: &'a [String], name: &str) -> Option<&'a str> {
    flags.iter().filter_map(|flag| split(flag)).find(|(found, _)| *found == name).map(|(_, value)| value)
}

/// Whether a flag refers to a file or a variable that only the members' pods have.
fn needs_members_pod(flag: &str) -> bool {
    let name = split(flag).map_or(flag, |(name, _)| name);
    let holds_secret = name.strip_suffix("-file").is_some_and(|secret| specs().any(|spec| spec.name == secret));
    holds_secret || matches!(name, "config" | "aclfile") || flag.contains("$(")
}

/// Returns what `quorate serve` would say about the flags, as far as that does not depend on its pod.
pub(super) fn validate(hook: &Hook, plan: &Plan) -> Result<(), String> {
    let first_pod = format!("{}-0", hook.name);
    let members = hook.members.urls().join(",");
    let flags = plan.flags.iter().map(|flag| flag.replace("$(POD)", &first_pod).replace("$(MEMBERS)", &members));

    let command = SettingFlags::augment_args(Command::new("serve").no_binary_name(true));
    let matches = command.try_get_matches_from(flags.filter(|flag| !needs_members_pod(flag)));
    let given =
        matches.and_then(|matches| SettingFlags::from_arg_matches(&matches)).map_err(|error| summary(&error))?;

    // The members get these from their Secret.
    let secrets = ["secret", "admin-token"].map(|name| (name.to_owned(), "placeholder".to_owned()));
    let (settings, problems) = Settings::load_all(None, &[&secrets[..], &given.0].concat());

    let mut problems: Vec<String> = problems.iter().map(ToString::to_string).collect();
    problems.extend(configured_users(&settings).err());
    problems.extend(check_disabled_commands(&settings).err());
    if problems.is_empty() { Ok(()) } else { Err(problems.join("; ")) }
}

/// Clap's error and its tip in one line, without the usage.
fn summary(error: &clap::Error) -> String {
    let text = error.to_string();
    let lines = text.lines().take_while(|line| !line.starts_with("Usage:") && !line.starts_with("For more"));
    let parts: Vec<&str> = lines.map(str::trim).filter(|line| !line.is_empty()).collect();
    parts.join("; ").trim_start_matches("error: ").to_owned()
}

fn replicated_spec(name: &str) -> Option<&'static Spec> {
    specs().find(|spec| spec.has(REPLICATED) && (spec.name == name || spec.alias == name))
}

/// The replicated settings among the flags.
fn wanted(plan: &Plan) -> Applied {
    let read = |flag: &String| {
        let (name, value) = split(flag).filter(|_| !needs_members_pod(flag))?;
        Some((replicated_spec(name)?.name.to_owned(), Some(value.to_owned())))
    };
    plan.flags.iter().filter_map(read).collect()
}

/// The values to set: those that are new or differ, and the default for each setting that is no longer wanted.
fn changes(applied: &Applied, wanted: &Applied) -> BTreeMap<String, String> {
    let differing = applied.keys().chain(wanted.keys()).filter(|name| applied.get(*name) != wanted.get(*name));
    let with_value = |name: &String| {
        let default = replicated_spec(name)?.default.to_owned();
        Some((name.clone(), wanted.get(name).cloned().flatten().unwrap_or(default)))
    };
    differing.filter_map(with_value).collect()
}

pub(super) fn apply(hook: &Hook, plan: &Plan) -> anyhow::Result<()> {
    let record = hook.record()?.context("the record of the cluster was deleted")?;
    let mut applied: Applied = record.get(Record::SETTINGS).unwrap_or_default();

    // A cluster that the chart of 0.5.0 has created gets only the operator's settings.
    let mut wanted = wanted(plan);
    if record.get::<bool>(Record::TAKES_DEFAULTS) != Some(true) {
        wanted.retain(|name, _| !plan.defaults.contains(name));
    }

    let changes = changes(&applied, &wanted);
    if changes.is_empty() {
        return Ok(());
    }
    applied.extend(changes.keys().map(|name| (name.clone(), None)));
    hook.write_record(Record::SETTINGS, &applied)?;

    match hook.members.cluster()?.client.patch("/v1/settings", &changes) {
        Ok(_) => changes.iter().for_each(|(name, value)| println!("set {name} to {value}")),
        Err(Problem::Refused(error)) if matches!(error.code.as_str(), "bad_request" | "refused") => {
            bail!(Rejection(format!(
                "the pods have the new values, but the cluster rejects the tenant settings: {error}. Correct the value \
                 'settings', or run 'helm rollback'"
            )));
        }
        Err(problem) => return Err(problem.into()),
    }
    hook.write_record(Record::SETTINGS, &wanted)
}
