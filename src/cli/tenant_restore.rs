//! The way of `quorate tenant restore` that streams: it creates the tenant without keys, waits for its shards, and
//! imports the keys.

use std::time::Duration;

use quorate_cluster::api::extension::ExtendedOptions;
use quorate_cluster::api::{ApiError, ShardsView, TenantView};
use quorate_common::errors::with_causes;
use quorate_raft::Capture;
use quorate_shard::backup::changes::{check_ram, with_rules};
use quorate_shard::backup::{Scanned, Source};
use quorate_shard::shard::engine::state_of;
use serde_json::{Value, json};

use super::Target;
use super::backup_input::BackupInput;
use super::http::{self, Client, Patience, Problem, refused};
use super::import::upload;
use super::progress::Line;
use super::shard::follow_resharding;

/// The pause between two requests for the progress. The admin interface does not push changes, and an operator is
/// waiting.
const PROGRESS_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The options as the end of a URL's query.
pub(super) fn query_of(options: &ExtendedOptions) -> String {
    let options = json!(options);
    let given = options.as_object().into_iter().flatten().filter(|(_, value)| !value.is_null());
    let unquoted = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    given.map(|(option, value)| format!("&{option}={}", unquoted(value))).collect()
}

/// Returns the response about the new tenant. Deletes that again if the import fails.
pub(super) fn restore(
    target: &Target,
    name: &str,
    input: BackupInput,
    options: ExtendedOptions,
) -> Result<Value, Problem> {
    let (client, shards) = (target.client_for_long_requests()?, options.base.shards.unwrap_or(1));
    let mut created = create(&client, name, &input, options)?;
    let TenantView { group, .. } = http::view(&client, created["tenant"].clone())?;
    let fill = || {
        follow_resharding(&client, &created, shards)?;
        follow_placement(&client, name)?;
        let target = target.with_tenant(Some(name));
        upload(&target, "replace", move |sink| input.send(sink, false).map_err(|error| with_causes(&error)))
    };
    if let Err(problem) = fill() {
        let hint = match client.delete(&format!("/v1/tenants/{name}?confirm={name}&group={group}")) {
            Ok(_) => "the new tenant was deleted again: remove the cause, and repeat the command".to_owned(),
            Err(_) => format!("if {name} is still in the state 'restoring', delete it; then repeat the command"),
        };
        return Err(Problem::Refused(ApiError { hint, ..problem.as_api() }));
    }
    let path = format!("/v1/tenants/{name}/activate?group={group}");
    let mut done = client.post(&path, &json!({})).map_err(|problem| {
        let hint = format!("the tenant has all its data: to let clients use it, send POST {path} to any member");
        Problem::Refused(ApiError { hint, ..problem.as_api() })
    })?;
    done["password"] = created["password"].take();
    Ok(done)
}

/// Sends a backup without keys.
fn create(client: &Client, name: &str, input: &BackupInput, options: ExtendedOptions) -> Result<Value, Problem> {
    let ExtendedOptions { base: mut options, extension } = options;
    let Scanned { record, head, metadata, bytes, index_bytes, .. } = &input.tenant;
    check_ram(metadata, options.ram.unwrap_or(0), options.shards.unwrap_or(1), *index_bytes)
        .map_err(|error| refused("ram_too_small", error.to_string(), "nothing was changed"))?;
    if let Some(record) = record {
        options = options.or_limits_of(record);
        options.enforce = options.enforce.or(Some(record.enforced));
    }
    let metadata =
        options.colocate.take().map_or_else(|| Ok(metadata.clone()), |rules| with_rules(metadata.clone(), &rules));
    let (metadata, warning) = metadata
        .and_then(|metadata| input.changed_users.disable_in(metadata))
        .map_err(|error| refused("bad_request", error.to_string(), "nothing was changed"))?;
    warning.inspect(|warning| eprintln!("{warning}"));

    let state = Capture { index: head.index, term: head.term, leader: head.leader, view: state_of(metadata) };
    let mut backup = Source::new(head.group_uuid, head.member, head.taken_ms, state).into_read();
    let query = query_of(&ExtendedOptions { base: options, extension });
    client.upload(&format!("/v1/tenants/{name}/restore?import_bytes={bytes}{query}"), &mut backup)
}

/// Waits until the shards have spread over the members. A split leaves them all on those of the primary group.
fn follow_placement(client: &Client, name: &str) -> Result<(), Problem> {
    let mut line = Line::new();
    let mut patience = Patience::default();
    loop {
        if let Some(answer) = patience.get(client, "/v1/shards")? {
            let ShardsView { shards, .. } = http::view(client, answer)?;
            let mut own = shards.iter().filter(|shard| shard.tenant_name() == name);
            let Some(shard) = own.find(|shard| ["moving", "no leader"].contains(&&*shard.state)) else {
                return Ok(());
            };
            line.show(&format!("placing shard {}: {}", shard.group, shard.why.as_ref().unwrap_or(&shard.state)));
        }
        std::thread::sleep(PROGRESS_POLL_INTERVAL);
    }
}
