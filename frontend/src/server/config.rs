//! CONFIG: reads and changes settings. [`quorate_common::config`] defines them.

use std::time::Duration;

use quorate_common::config::{REPLICATED, SetError, specs};
use quorate_keyspace::args::{Args, is};
use quorate_keyspace::error::CmdError;
use quorate_keyspace::reply::ReplyBuf;
use quorate_keyspace::settings::Settings as GroupSettings;
use quorate_keyspace::spec::{Arg, Command, Group, Meta, flag};
use quorate_keyspace::{View, encode_setting_unit};
use quorate_shard::shard::engine::LevelError;

use crate::context::LOADING;
use crate::dispatch::facts::host_port;
use crate::dispatch::{BoxFuture, Place, ServerCx, ServerHandler};
use crate::server::secrets;

/// How long CONFIG SET waits until this member has applied a group setting.
const APPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum length of a value in a tenant with a limit of local memory. No account counts the settings.
const VALUE_BYTES: usize = 4096;

/// The value of a setting as CONFIG GET shows it.
pub(super) fn setting(cx: &ServerCx<'_>, name: &str) -> Option<String> {
    let spec = specs().find(|spec| spec.name.eq_ignore_ascii_case(name) || spec.alias.eq_ignore_ascii_case(name))?;
    if spec.name == "reported-version" {
        return Some(cx.member().reported_version().to_owned());
    }

    let of_group = cx.executor().ok().and_then(|executor| match spec.name {
        "databases" => Some(executor.engine().known(View::databases).to_string()),
        "replicaof" => {
            let group = executor.group();
            let master = group.leader().filter(|_| !cx.is_master_for(cx.caller, group.is_leader()));
            Some(master.map_or_else(String::new, |(_, leader)| {
                let (host, port) = host_port(&leader.client);
                format!("{host} {port}")
            }))
        }
        name if spec.has(REPLICATED) && GroupSettings::level_of(name) <= executor.engine().level() => {
            Some(cx.settings.replicated_text(name, executor.engine().known(|view| view.get_setting(name))?))
        }
        _ => None,
    });
    of_group.or_else(|| cx.settings.get(name))
}

/// Sets all pairs or none. Group settings go through the log.
pub(super) async fn set_all(cx: &ServerCx<'_>, pairs: &[(&[u8], &[u8])]) -> Result<(), CmdError> {
    let failed = |error: SetError| CmdError::new(error.to_string());
    for (name, value) in
        pairs.iter().map(|(name, value)| (String::from_utf8_lossy(name), String::from_utf8_lossy(value)))
    {
        if value.len() > VALUE_BYTES && cx.metrics.local.limit().is_some() {
            let problem = format!("a value can have at most {VALUE_BYTES} bytes");
            return Err(failed(SetError::Failed { name: name.into_owned(), problem }));
        }
        if !cx.controls_member()
            && let Some(problem) = cx.member().settings.refusal_for_tenant(&name, &value)
        {
            return Err(failed(SetError::Failed { name: name.into_owned(), problem }));
        }
    }
    let change = cx.settings.plan(pairs).map_err(failed)?;
    let mut only_for_this_member = Vec::new();
    for (name, text) in change.replicated() {
        // Earlier versions accept these without an effect on other members.
        let is_harmless =
            matches!(*name, "maxmemory-samples" | "lfu-log-factor" | "lfu-decay-time" | "notify-keyspace-events")
                || text == "noeviction";
        match cx.loaded_router()?.require_level(GroupSettings::level_of(name)) {
            Err(LevelError::Loading) => return Err(LOADING),
            Err(LevelError::TooOld) if !is_harmless => {
                let problem = "not all members run a version that supports this setting".to_owned();
                return Err(failed(SetError::Failed { name: (*name).to_owned(), problem }));
            }
            Err(LevelError::TooOld) => only_for_this_member.push(*name),
            Ok(()) => {}
        }
        if *name == "flash-ram" {
            let bytes = cx.settings.replicated_number(name, text).ok_or(CmdError::NOT_INTEGER)?.unsigned_abs();
            cx.check_flash_ram(bytes)
                .map_err(|problem| failed(SetError::Failed { name: (*name).to_owned(), problem }))?;
        }
    }
    if let Some((_, password)) = pairs.iter().find(|(name, _)| is(name, "requirepass")) {
        // A member that is loading cannot tell whether the password belongs to the cluster.
        cx.loaded_router()?;
        cx.check_level_known()?;
        cx.set_requirepass(password).await?;
    }
    for (name, text) in change.replicated() {
        if only_for_this_member.contains(name) {
            cx.settings.set_replicated(name, text);
            continue;
        }
        let (executor, value) =
            (cx.executor()?, cx.settings.replicated_number(name, text).ok_or(CmdError::NOT_INTEGER)?);
        cx.loaded_router()?.change_metadata(encode_setting_unit(name, value)).await?;
        if *name == "read-only" && value != 0 && executor.engine().known(|view| view.has_outbox()) {
            // The operator compares the offsets of the change log next.
            let behind = |_| CmdError::fixed("ERR writes have stopped, but the change log still lacks some; try again");
            executor.until_applied(cx.loaded_router()?.flush_changes().await.map_err(behind)?).await;
        }
        // The client must see its new setting here. Leaders of the first release report no revision to wait for. The
        // wait has a timeout, because another client may have changed the setting again.
        let is_applied = || executor.engine().known(|view| view.get_setting(name)) == Some(value);
        let _ = tokio::time::timeout(APPLY_TIMEOUT, executor.engine().progress().until(is_applied)).await;
        cx.settings.set_replicated(name, text);
    }
    cx.settings.apply(&change).map_err(failed)?;
    cx.hub.follow_settings();
    if let Some(executor) = cx
        .executor()
        .ok()
        .filter(|_| pairs.iter().any(|(name, _)| is(name, "maxmemory") || is(name, "maxmemory-policy")))
    {
        // As in Redis, a lower limit shows at once. A long eviction goes on in the background.
        let _ = tokio::time::timeout(APPLY_TIMEOUT, executor.await_room(|metrics| metrics.excess().is_some())).await;
    }
    Ok(())
}

fn is_replicated(name: &str) -> bool {
    specs().any(|spec| spec.has(REPLICATED) && (is(name.as_bytes(), spec.name) || is(name.as_bytes(), spec.alias)))
}

fn get(cx: &ServerCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let mut found = cx.settings.matching(args.rest());
    found.retain(|(name, _)| cx.controls_member() || cx.settings.tenant_may_read(name));
    if cx.check_level_known().is_err() && found.iter().any(|(name, _)| is_replicated(name)) {
        return Err(LOADING);
    }

    out.map(found.len());
    for (name, value) in found {
        out.bulk(name.as_bytes());
        out.bulk(setting(cx, &name).unwrap_or(value).as_bytes());
    }
    Ok(())
}

fn set<'a>(cx: &'a ServerCx<'_>, args: &'a [&'a [u8]], out: &'a mut ReplyBuf) -> BoxFuture<'a, Result<(), CmdError>> {
    Box::pin(async move {
        let words = &args[2..];
        if !words.len().is_multiple_of(2) {
            return Err(CmdError::arity("config|set"));
        }
        let pairs: Vec<(&[u8], &[u8])> = words.as_chunks().0.iter().map(|&[name, value]| (name, value)).collect();
        set_all(cx, &pairs).await?;
        out.ok();
        Ok(())
    })
}

fn resetstat(cx: &ServerCx<'_>, _args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    cx.metrics.reset();
    out.ok();
    Ok(())
}

fn rewrite<'a>(cx: &'a ServerCx<'_>, _: &'a [&'a [u8]], out: &'a mut ReplyBuf) -> BoxFuture<'a, Result<(), CmdError>> {
    Box::pin(async move {
        cx.settings.rewrite().map_err(|error| CmdError::new(error.to_string()))?;
        if let Some(configuration) = cx.configuration.get() {
            configuration.note_rewrite(&cx.settings).await;
        }
        out.ok();
        Ok(())
    })
}

fn config_help(_cx: &ServerCx<'_>, _args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    out.help(
        "CONFIG",
        &[
            "GET <pattern> [<pattern> ...]",
            "    Return the settings that match a pattern, with their values.",
            "SET <name> <value> [<name> <value> ...]",
            "    Change settings atomically: if one value is invalid, nothing changes.",
            "RESETSTAT",
            "    Reset the statistics that INFO reports.",
            "REWRITE",
            "    Write the current settings to the configuration file.",
        ],
    );
    Ok(())
}

pub(super) static TABLE: &[Command<ServerHandler>] = &[Command {
    meta: Meta {
        name: "config",
        summary: "Container for configuration commands.",
        since: "2.0.0",
        group: Group::Server,
        complexity: "Depends on the subcommand.",
        arity: -2,
        ..Meta::BASE
    },
    handler: ServerHandler::Container,
    subcommands: &[
        Command {
            meta: Meta {
                name: "get",
                summary: "Returns the settings that match a pattern, with their values.",
                since: "2.0.0",
                group: Group::Server,
                complexity: "O(N) with N the number of patterns",
                arity: -3,
                flags: flag::ADMIN | flag::NOSCRIPT | flag::LOADING | flag::STALE,
                args: &[Arg::string("parameter").multiple()],
                history: &[("7.0.0", "Accepts several patterns.")],
                ..Meta::BASE
            },
            handler: ServerHandler::Now(Place::Here, get),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "help",
                summary: "Lists the subcommands with a description of each.",
                since: "5.0.0",
                group: Group::Server,
                arity: 2,
                flags: flag::LOADING | flag::STALE,
                ..Meta::BASE
            },
            handler: ServerHandler::Now(Place::Here, config_help),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "resetstat",
                summary: "Resets the statistics that INFO reports.",
                since: "2.0.0",
                group: Group::Server,
                arity: 2,
                flags: flag::ADMIN | flag::NOSCRIPT | flag::LOADING | flag::STALE,
                tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
                ..Meta::BASE
            },
            handler: ServerHandler::Now(Place::Here, resetstat),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "rewrite",
                summary: "Writes the current settings to the configuration file.",
                since: "2.8.0",
                group: Group::Server,
                arity: 2,
                flags: flag::ADMIN | flag::NOSCRIPT | flag::LOADING | flag::STALE | flag::OPERATOR_ONLY,
                tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
                ..Meta::BASE
            },
            handler: ServerHandler::Later(Place::Here, rewrite),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "set",
                summary: "Changes settings at runtime.",
                since: "2.0.0",
                group: Group::Server,
                complexity: "O(N) with N the number of settings",
                arity: -4,
                flags: flag::ADMIN | flag::NOSCRIPT | flag::LOADING | flag::STALE,
                args: &[Arg::block("data", &[Arg::string("parameter"), Arg::string("value")]).multiple()],
                tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
                history: &[("7.0.0", "Accepts several settings.")],
                redact: Some(secrets::config_set),
                ..Meta::BASE
            },
            handler: ServerHandler::Later(Place::Here, set),
            subcommands: &[],
        },
    ],
}];
