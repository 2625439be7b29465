//! The names of commands that rules and `rename-command` may use. Files written for Redis 8.8 or Valkey 9.1 also name
//! commands that Quorate lacks. A rule about such a command is stored, and has no effect. Any other name is a mistake.

use quorate_common::config::Settings;
use quorate_keyspace::SERVER_COMMANDS;
use quorate_keyspace::acl::Named;

use crate::server::catalog;
use crate::server::sentinel::SUBCOMMANDS;

/// Commands and subcommands that only Redis or Valkey has.
const ABSENT: &str = "arcount ardel ardelrange arget argetrange argrep arinfo arinsert arlastitems arlen armget armset \
    arnext arop arring arscan arseek arset client|import-source cluster|addslots cluster|addslotsrange cluster|bumpepoch \
    cluster|cancelslotmigrations cluster|count-failure-reports cluster|delslots cluster|delslotsrange cluster|failover \
    cluster|flushslot cluster|flushslots cluster|forget cluster|getslotmigrations cluster|meet cluster|migrateslots \
    cluster|migration cluster|replicate cluster|reset cluster|saveconfig cluster|set-config-epoch cluster|setslot \
    cluster|slot-stats cluster|syncslots clusterscan commandlog|get commandlog|help commandlog|len commandlog|reset \
    hotkeys|get hotkeys|help hotkeys|reset hotkeys|start hotkeys|stop module|load module|loadex module|unload script|show \
    trimslots vadd vcard vdim vemb vgetattr vinfo vismember vlinks vrandmember vrange vrem vsetattr vsim xcfgset xidmprecord";

/// How the commands of the modules that come with Redis and Valkey begin.
const MODULES: [&str; 11] =
    ["_ft.", "bf.", "cf.", "cms.", "ft.", "json.", "search.", "tdigest.", "timeseries.", "topk.", "ts."];

/// Looks up a name in lower case.
pub(super) fn lookup(name: &[u8]) -> Option<Named> {
    let (name, absent) = (std::str::from_utf8(name).ok()?, || ABSENT.split(' '));
    let is_listed = absent().any(|known| known == name);
    let is_container = name == "sentinel" || absent().any(|known| known.split_once('|').unzip().0 == Some(name));
    let is_of_module = MODULES.iter().any(|prefix| name.starts_with(prefix))
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._".contains(&byte));
    match catalog().lookup_full(name.as_bytes()) {
        Some(entry) if entry.is_sub => Some(Named::Subcommand),
        Some(entry) if !entry.subcommands.is_empty() => Some(Named::Container),
        Some(_) => Some(Named::Command),
        None if is_container => Some(Named::Container),
        None if name.contains('|') => {
            let is_of_sentinel = name.strip_prefix("sentinel|").is_some_and(|sub| SUBCOMMANDS.contains(&sub));
            (is_listed || is_of_sentinel).then_some(Named::Subcommand)
        }
        None => (is_listed || is_of_module || SERVER_COMMANDS.contains(&name)).then_some(Named::Command),
    }
}

/// Checks the names in `rename-command`, because a misspelled one would leave its command available.
///
/// # Errors
/// The first name that is no command.
pub fn check_disabled_commands(settings: &Settings) -> Result<(), String> {
    let is_unknown = |name: &String| matches!(lookup(name.as_bytes()), None | Some(Named::Subcommand));
    match settings.disabled_commands().into_iter().find(is_unknown) {
        Some(name) => {
            Err(format!("rename-command: there is no command '{name}': correct the name, or remove the line"))
        }
        None => Ok(()),
    }
}
