//! The source's settings for new Bloom filters. It replicates `BF.ADD` without them, although that command creates a
//! missing filter. So the tenant takes them over.

use quorate_common::config::Settings;
use quorate_keyspace::{Settings as GroupSettings, encode_setting_unit};
use quorate_shard::tenant::Router;

use crate::connection::Connection;
use crate::error::Result;

const REQUEST: [&str; 3] = ["CONFIG", "GET", "bf-*"];
const NAMES: [&str; 3] = ["bf-error-rate", "bf-initial-size", "bf-expansion-factor"];

/// Gives the tenant the settings of a node, as far as that reveals them.
pub(crate) async fn copy(node: &mut Connection, router: &Router, settings: &Settings) -> Result<()> {
    let reply = node.ask(&REQUEST).await?;
    for [name, text] in reply.items().as_chunks().0 {
        let name = name.text();
        if !NAMES.contains(&name) || router.level() < GroupSettings::level_of(name) {
            continue;
        }

        let present = router.primary().engine().known(|view| view.get_setting(name));
        if let Some(value) = settings.replicated_number(name, text.text()).filter(|value| Some(*value) != present) {
            router.change_metadata(encode_setting_unit(name, value)).await?;
            tracing::info!(setting = name, value = text.text(), "the tenant has taken over a setting of its source");
        }
    }
    Ok(())
}

/// A warning if a node has run commands that depend on these settings, and does not reveal them.
pub(crate) async fn warning(node: &mut Connection) -> Option<String> {
    let is_hidden = node.ask(&REQUEST).await.ok()?.is_error();
    if !is_hidden {
        return None;
    }

    let statistics = node.section("commandstats").await.ok()?;
    ["bf.add", "bf.madd", "bf.insert"].iter().any(|name| statistics.calls(name) > 0).then(|| {
        "the source creates Bloom filters, and the link may not run CONFIG GET: give the tenant the source's bf-* settings"
            .to_owned()
    })
}
