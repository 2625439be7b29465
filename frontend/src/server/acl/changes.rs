//! The ACL commands that change users, and the files that hold users.
//!
//! This member computes the new definitions from its copy of the users. If that was outdated, the group rejects the
//! change, and the session runs the command again.

use std::io::Read;
use std::path::Path;

use bytes::Bytes;
use quorate_common::acl::{DEFAULT, UserList, apply_rules, line_of, parse_users};
use quorate_common::config::{Id, Settings, write_whole};
use quorate_keyspace::acl::{Definition, Passwords, Vocabulary, has_spaces};
use quorate_keyspace::error::CmdError;
use quorate_keyspace::reply::ReplyBuf;
use quorate_shard::tenant::NewUsers;

use super::names::lookup;
use crate::dispatch::{ClientCx, ServerCx};
use crate::revocation::close_revoked;

/// Maximum size of an ACL file.
const FILE_BYTES: u64 = 64 << 20;

const NO_FILE: CmdError = CmdError::fixed(
    "ERR This Redis instance is not configured to use an ACL file. Quorate needs none, because it replicates and stores its \
     users; to load or save them all the same, set 'aclfile'",
);

fn vocabulary(settings: &Settings) -> Vocabulary<'static> {
    Vocabulary { lookup: &lookup, all_channels: *settings.text(Id::AclPubsubDefault) == *"allchannels" }
}

/// The users in `aclfile` or in the lines of `user`; `None` if neither is set.
///
/// # Errors
/// What is wrong with them, and where.
pub fn configured_users(settings: &Settings) -> Result<Option<UserList>, String> {
    let (origin, text) = match (settings.aclfile(), settings.user_lines()) {
        (None, None) => return Ok(None),
        (Some(_), Some(_)) => return Err("both 'aclfile' and 'user' are set: keep the users in one place".to_owned()),
        (None, Some(lines)) => {
            ("user".to_owned(), lines.lines().flat_map(|line| ["user ", line, "\n"]).collect::<String>().into())
        }
        (Some(path), None) => {
            let mut text = Vec::new();
            let read = std::fs::File::open(&*path).and_then(|file| file.take(FILE_BYTES + 1).read_to_end(&mut text));
            match read {
                Err(error) => return Err(format!("Error loading ACLs, opening file '{path}': {error}")),
                Ok(bytes) if bytes as u64 > FILE_BYTES => return Err(format!("{path} is larger than 64 MB")),
                Ok(_) => (path.to_string(), text),
            }
        }
    };
    let mut users = parse_users(&origin, &text, vocabulary(settings))?;

    // A Redis without a password writes `nopass` into its files, so that rule is no choice against `requirepass`.
    if let Some(default) = users.get_mut(DEFAULT.as_bytes()).filter(|default| default.passwords == Passwords::Any) {
        default.passwords = Passwords::Configured;
    }
    Ok(Some(users))
}

async fn change(cx: &mut ClientCx<'_>, change: NewUsers<'_>) -> Result<(), CmdError> {
    cx.shared.check_level_known()?;
    cx.shared.groups().change_users(&cx.state.admission(), change).await?;
    // CLIENT LIST must not show them after the reply.
    close_revoked(cx.shared);
    Ok(())
}

pub(super) async fn set_user(cx: &mut ClientCx<'_>, args: &[Bytes]) -> Result<(), CmdError> {
    let (name, rules) = (&args[0], args[1..].iter().map(|rule| &rule[..]).collect::<Vec<_>>());
    if has_spaces(name) {
        return Err(CmdError::fixed("ERR Usernames can't contain spaces or null characters"));
    }
    if name.is_empty() || name.len() > 1024 {
        return Err(CmdError::fixed("ERR Usernames must have 1 to 1024 bytes"));
    }
    let (users, vocabulary) = (&cx.shared.users, vocabulary(&cx.shared.settings));
    let follows = Some(users.version());
    let new = || Definition::new(vocabulary.all_channels);
    let mut definition = users.get(name).map_or_else(new, |user| user.stored().definition.clone());
    let configured = users.passwords(&definition);
    apply_rules(&mut definition, &rules, &configured, vocabulary)
        .map_err(|error| CmdError::new(format!("ERR {error}")))?;
    change(cx, NewUsers { follows, replaces: false, users: vec![(name, Some(&definition))] }).await?;
    cx.out.ok();
    Ok(())
}

pub(super) async fn delete_users(cx: &mut ClientCx<'_>, names: &[Bytes]) -> Result<(), CmdError> {
    if names.iter().any(|name| name == DEFAULT) {
        return Err(CmdError::fixed("ERR The 'default' user cannot be removed"));
    }
    let follows = Some(cx.shared.users.version());
    let mut users: Vec<_> =
        names.iter().filter(|name| cx.shared.users.get(name).is_some()).map(|name| (&name[..], None)).collect();
    users.sort_unstable_by_key(|(name, _)| *name);
    users.dedup_by_key(|(name, _)| *name);
    let count = users.len();
    if count > 0 {
        change(cx, NewUsers { follows, replaces: false, users }).await?;
    }
    cx.out.len(count);
    Ok(())
}

pub(super) async fn load(cx: &mut ClientCx<'_>) -> Result<(), CmdError> {
    let failed = |error| CmdError::new(format!("ERR {error}. No user was changed"));
    let users = configured_users(&cx.shared.settings).map_err(failed)?.ok_or(NO_FILE)?;
    let completed = cx.shared.with_requirepass(users.clone());
    change(cx, NewUsers::replacing(None, &completed)).await?;

    if let Some(configuration) = cx.shared.configuration.get() {
        configuration.note_users(&cx.shared.settings, users).await;
    }
    cx.out.ok();
    Ok(())
}

/// The line of each user, with the passwords on this member.
pub(super) fn lines(cx: &ServerCx<'_>) -> impl ExactSizeIterator<Item = Vec<u8>> {
    cx.users.all().map(|user| line_of(user.raw_name(), &cx.users.effective(&user)))
}

pub(super) async fn save(cx: &ServerCx<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let path = cx.settings.aclfile().ok_or(NO_FILE)?;
    let text: Vec<u8> = lines(cx).flat_map(|line| line.into_iter().chain(*b"\n")).collect();
    write_whole(Path::new(&*path), &text)
        .map_err(|error| CmdError::new(format!("ERR There was an error trying to save the ACLs to {path}: {error}")))?;

    if let (Some(configuration), Ok(Some(users))) = (cx.configuration.get(), configured_users(&cx.settings)) {
        configuration.note_users(&cx.settings, users).await;
    }
    out.ok();
    Ok(())
}
