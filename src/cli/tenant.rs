//! `quorate tenant`: creates, lists, changes, deletes and restores tenants.

use std::io::{self, IsTerminal, Read};
use std::path::{Path, PathBuf};

use clap::builder::BoolishValueParser;
use clap::{Args, Subcommand};
use quorate_cluster::api::extension::{ExtendedOptions, ExtendedTenantView, OptionsExtension};
use quorate_cluster::api::{TenantOptions, TenantView};
use quorate_common::config::{parse_size, read_secret};
use quorate_keyspace::colocation::advice::quoted;
use quorate_keyspace::level;
use quorate_shard::backup::{FileError, unpack};
use quorate_shard::catalog::DEFAULT_TENANT;
use quorate_shard::catalog::TenantFsync;
use serde_json::{Value, json};

use super::Target;
use super::backup_input::{BackupInput, PointInTime, is_backup_file};
use super::http::{self, Client, Problem, parse_tenant, refused};
use super::indexes::{index_memory_table, indexes_text};
use super::key_file::KeyFile;
use super::progress::Line;
use super::table::{bytes, table};
use super::tenant_restore::{self, query_of};

/// Create, list, change, delete and restore tenants
///
/// A tenant is a complete Redis with a Raft group of its own. Clients reach it on its port, or on any client port with
/// 'AUTH NAME.USER PASSWORD'. Most other commands work on one tenant if you pass --tenant NAME.
#[derive(Debug, Args)]
#[command(mut_arg("tenant", |arg| arg.hide(true)))]
pub(super) struct TenantCommand {
    #[command(flatten)]
    pub(super) target: Target,
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List the tenants with their leaders and sizes
    List,
    /// Create a tenant
    ///
    /// Without --password-file, the command generates a password and prints it once.
    Create(Change),
    /// Change a tenant; options that you omit stay as they are
    Set(Change),
    /// Delete a tenant and all its data
    Delete {
        /// Name of the tenant
        #[arg(value_parser = parse_tenant)]
        name: String,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// Forget all idempotency keys of a tenant, to free their memory
    ///
    /// A client that retries with one of these keys runs its write again.
    ClearIdempotencyKeys {
        /// Name of the tenant
        #[arg(value_parser = parse_tenant)]
        name: String,
    },
    /// Create a tenant from a backup
    ///
    /// It gets the data, users and settings of the backup. The tenant must not exist: delete it first, or choose
    /// another name. With several --shards, --colocate or --changes, a file is streamed, so no member needs memory for
    /// the whole tenant.
    Restore {
        /// Name of the new tenant
        #[arg(value_parser = parse_tenant)]
        name: String,
        /// Backup of one tenant or of a cluster; with -, standard input
        file: PathBuf,
        /// The tenant to take from the backup of a cluster [default: NAME]
        #[arg(long, value_name = "NAME", value_parser = parse_tenant)]
        from: Option<String>,
        #[command(flatten)]
        point: PointInTime,
        #[command(flatten)]
        key_file: KeyFile,
        /// Keep keys with this prefix in one slot; repeat it for each rule. Replaces the rules of the backup
        #[arg(long, value_name = "RULE")]
        colocate: Vec<String>,
        #[command(flatten)]
        limits: Limits,
    },
}

#[derive(Debug, Args)]
struct Change {
    /// Name of the tenant
    #[arg(value_parser = parse_tenant)]
    name: String,
    #[command(flatten)]
    limits: Limits,
    /// What happens at the quota, as in Redis; its users can also set this
    #[arg(long, value_name = "POLICY")]
    maxmemory_policy: Option<String>,
    /// File with the password of its user 'default', who may then do everything
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// Add shards even if recent requests would then fail with -CROSSSLOT, or merge them even if members lack room
    #[arg(long, requires = "shards")]
    force: bool,
    /// Move buckets from large shards to small ones, as for a new tenant
    #[arg(long, value_name = "yes|no", num_args = 0..=1, default_missing_value = "yes")]
    #[arg(value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    rebalance: Option<bool>,
    /// Keep keys with this prefix in one slot, such as 'bull:*:'; repeat it for each rule. Replaces all rules; requests
    /// wait while keys move
    #[arg(long, value_name = "RULE")]
    colocate: Vec<String>,
    /// Remove all colocation rules
    #[arg(long, conflicts_with = "colocate")]
    no_colocate: bool,
}

/// What only the operator can change.
#[derive(Debug, Args)]
struct Limits {
    /// Quota for all that it stores, such as 8gb; 0 means none
    #[arg(long, value_name = "SIZE", value_parser = size)]
    maxmemory: Option<u64>,
    /// Memory for one copy of it, such as 20gb; rarely used keys move to the members' SSDs. 0 keeps all keys in memory
    #[arg(long, value_name = "SIZE", value_parser = size)]
    ram: Option<u64>,
    /// Limit for the memory that its clients cause on each member; 0 means the quota, but between 32mb and 1gb
    #[arg(long, value_name = "SIZE", value_parser = size)]
    local_memory: Option<u64>,
    /// Enforce both limits, as for a new tenant; otherwise the quota limits only its keys
    #[arg(long, value_name = "yes|no", num_args = 0..=1, default_missing_value = "yes")]
    #[arg(value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    enforce: Option<bool>,
    /// Limit for the memory of its search indexes on each member; 0 means the quota
    #[arg(long, value_name = "SIZE", value_parser = size)]
    index_memory: Option<u64>,
    /// Limit for each member's copy of its change log; its archive gets four times as much. 0 means four quotas, but at
    /// least 64mb
    #[arg(long, value_name = "SIZE", value_parser = size)]
    change_log_bytes: Option<u64>,
    /// Commands per second that each member runs for its clients; further ones wait. 0 means no cap
    #[arg(long, value_name = "NUMBER")]
    max_requests: Option<u64>,
    /// Bytes of write commands per second that each member runs for its clients, such as 10mb; 0 means no cap
    #[arg(long, value_name = "SIZE", value_parser = size)]
    max_write_bytes: Option<u64>,
    /// Number of members that hold its data; 2 and 4 add a witness [default: 3, or 2 with a witness member]
    #[arg(long, value_name = "2-5")]
    replicas: Option<usize>,
    /// Further copies of each shard that serve reads, and that no write waits for
    #[arg(long, value_name = "0-5")]
    read_replicas: Option<usize>,
    /// When members sync its writes: before the reply, within a second, or as their own appendfsync says
    #[arg(long, value_name = "always|everysec|members", value_parser = appendfsync)]
    appendfsync: Option<TenantFsync>,
    /// Number of Raft groups that share its keys; the command shows the progress of the moves
    #[arg(long, value_name = "1-128")]
    shards: Option<usize>,
    /// A port of its own on each member; 0 means none
    #[arg(long)]
    port: Option<u16>,
    /// Require TLS on that port
    #[arg(long, value_name = "yes|no", num_args = 0..=1, default_missing_value = "yes")]
    #[arg(value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    tls: Option<bool>,
    /// Let its users run MIGRATE, which connects to any address
    #[arg(long, value_name = "yes|no", num_args = 0..=1, default_missing_value = "yes")]
    #[arg(value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    allow_migrate: Option<bool>,
}

fn size(text: &str) -> Result<u64, &'static str> {
    parse_size(text).ok_or("expected a number of bytes, such as 512mb or 8gb")
}

fn appendfsync(word: &str) -> Result<TenantFsync, &'static str> {
    serde_json::from_value(word.to_ascii_lowercase().into()).map_err(|_| "expected always, everysec or members")
}

impl Limits {
    fn options(&self) -> TenantOptions {
        let Self { maxmemory, ram, local_memory, enforce, replicas, shards, port, tls, allow_migrate, .. } = *self;
        let Self { change_log_bytes, max_requests, max_write_bytes, index_memory, .. } = *self;
        let others =
            TenantOptions { change_log_bytes, max_requests, max_write_bytes, index_memory, ..TenantOptions::default() };
        TenantOptions { maxmemory, ram, local_memory, enforce, replicas, shards, port, tls, allow_migrate, ..others }
    }

    fn extension(&self) -> OptionsExtension {
        OptionsExtension { read_replicas: self.read_replicas, appendfsync: self.appendfsync }
    }
}

impl Change {
    fn options(&self) -> Result<ExtendedOptions, Problem> {
        let password = self.password_file.as_deref().map(read_secret).transpose();
        let password =
            password.map_err(|error| refused("bad_password_file", error.to_string(), "nothing was changed"))?;
        if password.as_ref().is_some_and(|password| password != password.trim()) {
            eprintln!("warning: the password in the file begins or ends with whitespace, which counts as part of it");
        }
        let base = TenantOptions {
            password,
            force: self.force.then_some(true),
            colocate: (self.no_colocate || !self.colocate.is_empty()).then(|| self.colocate.clone()),
            maxmemory_policy: self.maxmemory_policy.clone(),
            rebalance: self.rebalance,
            ..self.limits.options()
        };
        Ok(ExtendedOptions { base, extension: self.limits.extension() })
    }
}

impl TenantCommand {
    pub(super) fn run(&self) -> Result<(), Problem> {
        let client = self.target.client_for_cluster(match self.action {
            Action::List => "the list has all tenants",
            _ => "the argument NAME selects the tenant",
        })?;
        let (answer, done) = match &self.action {
            Action::List => (client.get("/v1/tenants")?, String::new()),
            Action::Create(change) => {
                let mut body = json!(change.options()?);
                body["name"] = json!(change.name);
                (client.post("/v1/tenants", &body)?, format!("Created the tenant {}.\n\n", change.name))
            }
            Action::Set(change) => {
                let options = change.options()?;
                if options == ExtendedOptions::default() {
                    let hint = "nothing was changed: 'quorate tenant set --help' lists the options";
                    return Err(refused("bad_request", "there is nothing to set".to_owned(), hint));
                }
                let (name, client) = (&change.name, self.target.client_for_long_requests()?);
                (client.patch(&format!("/v1/tenants/{name}"), &options)?, format!("Changed the tenant {name}.\n\n"))
            }
            Action::Delete { name, yes } => {
                if !yes {
                    confirm(&client, name)?;
                }
                (client.delete(&format!("/v1/tenants/{name}?confirm={name}"))?, format!("Deleted the tenant {name}.\n"))
            }
            Action::ClearIdempotencyKeys { name } => {
                let answer = client.delete(&format!("/v1/tenants/{name}/idempotency-keys"))?;
                let done = format!("Cleared {} idempotency keys of the tenant {name}.\n", answer["cleared"]);
                (answer, done)
            }
            Action::Restore { name, file, from, point, key_file, colocate, limits } => {
                key_file.select();
                let base =
                    TenantOptions { colocate: (!colocate.is_empty()).then(|| colocate.clone()), ..limits.options() };
                let options = ExtendedOptions { base, extension: limits.extension() };
                let answer = self.restore(name, file, from.as_deref().unwrap_or(name), point, options)?;
                (answer, format!("Restored the tenant {name}.\n\n"))
            }
        };
        if self.target.json {
            http::print_json(&answer);
        } else {
            Self::print(&client, &answer, &done)?;
        }
        match &self.action {
            Action::Create(Change { limits, .. })
            | Action::Set(Change { limits, .. })
            | Action::Restore { limits, .. } => {
                limits.shards.map_or(Ok(()), |shards| super::shard::follow_resharding(&client, &answer, shards))
            }
            _ => Ok(()),
        }
    }

    fn print(client: &Client, answer: &Value, done: &str) -> Result<(), Problem> {
        print!("{done}");
        if let Some(tenants) = answer.get("tenants").cloned().or_else(|| Some(json!([answer.get("tenant")?]))) {
            let extended: Vec<ExtendedTenantView> = http::view(client, tenants)?;
            let tenants: Vec<TenantView> = extended.iter().map(|tenant| tenant.base.clone()).collect();
            print!("{}{}{}", tenants_table(&tenants), roles_table(&extended), durability_table(&extended));
        }
        if let (Some(password), Some(name)) = (answer["password"].as_str(), answer["tenant"]["name"].as_str()) {
            println!("\nIts password is shown only this once:\n\n  {password}\n");
            println!("Clients log in as the user {name}.default, or as default on the tenant's own port.");
        }
        if let Some(warning) = answer["warning"].as_str() {
            eprintln!("Warning: {warning}.");
        }
        Ok(())
    }

    /// Whether a restore imports the keys, instead of sending the whole backup to one member.
    fn streams(&self, name: &str, file: &Path, point: &PointInTime, options: &TenantOptions) -> Result<bool, Problem> {
        let needed_by = point.changes.as_ref().map(|_| "--changes").or(options.colocate.as_ref().map(|_| "--colocate"));
        if needed_by.is_none() && options.shards.is_none_or(|shards| shards < 2) {
            return Ok(false);
        }
        let (client, needed) = (self.target.client()?, level::STREAMED_RESTORES);
        // A member that is loading reports level 0, and then refuses the restore with that reason.
        let is_too_old = |level: Option<u64>| level.is_none_or(|level| (1..needed.into()).contains(&level));
        let (code, lacks) = if !is_backup_file(file) {
            ("bad_backup", "a backup of Quorate in a regular file".to_owned())
        } else if is_too_old(client.get("/v1/status")?["feature_level"].as_u64()) {
            ("too_old", format!("version {} on all members", level::required_version(needed)))
        } else if client.get(&format!("/v1/tenants/{name}/status")).is_ok() {
            // The member would refuse only after the whole file was checked.
            return Err(refused("tenant_exists", format!("the name {name} is in use"), "nothing was changed"));
        } else {
            return Ok(true);
        };
        match needed_by {
            Some(flag) => Err(refused(code, format!("{flag} needs {lacks}"), "nothing was changed")),
            None => Ok(false),
        }
    }

    fn restore(
        &self,
        name: &str,
        file: &Path,
        from: &str,
        point: &PointInTime,
        options: ExtendedOptions,
    ) -> Result<Value, Problem> {
        let unreadable =
            |error| refused("file", format!("cannot read {}: {error}", file.display()), "nothing was changed");
        let input: Box<dyn Read> = match file == "-" {
            true => Box::new(io::stdin().lock()),
            false => Box::new(quorate_shard::objects::open(file).map_err(unreadable)?),
        };
        if self.streams(name, file, point, &options.base)? {
            return tenant_restore::restore(&self.target, name, BackupInput::check(file, from, point)?, options);
        }
        let query = query_of(&options);
        // The member needs no key then, and may be of a release that reads only plain backups.
        let input = Box::new(unpack(file, input)?);
        let mut upload = Upload { input, sent: 0, line: Line::new(), failure: None };
        let path = format!("/v1/tenants/{name}/restore?from={from}{query}");
        let answer = self.target.client_for_long_requests()?.upload(&path, &mut upload);
        upload.line.end("");
        // The member has created no tenant, because it has not seen the end of the backup.
        upload
            .failure
            .map_or(answer, |error| Err(FileError::Backup { path: file.to_owned(), source: error.into() }.into()))
    }
}

/// Shows how much has been read.
struct Upload {
    input: Box<dyn Read>,
    sent: u64,
    line: Line,
    /// The error of the input, which the HTTP client would report as one of the connection.
    failure: Option<io::Error>,
}

impl Read for Upload {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.input.read(buffer).map_err(|error| self.failure.insert(error).kind())?;
        self.sent += read as u64;
        let rest = if read == 0 { "; the members copy the data" } else { "" };
        self.line.show(&format!("sent {} of the backup{rest}", bytes(self.sent)));
        Ok(read)
    }
}

/// Lets the operator type the name.
fn confirm(client: &Client, name: &str) -> Result<(), Problem> {
    let tenants: Vec<TenantView> = http::view(client, client.get("/v1/tenants")?["tenants"].take())?;
    // The member explains why there is nothing to delete.
    let Some(tenant) = tenants.iter().skip(1).find(|tenant| tenant.name == name) else { return Ok(()) };
    let mut typed = String::new();
    if io::stdin().is_terminal() {
        eprint!("This deletes {name} with its {} keys on all members. To confirm, type its name: ", tenant.keys);
        let _ = io::stdin().read_line(&mut typed);
    }
    if typed.trim() == name {
        return Ok(());
    }
    let message = format!("deleting {name} destroys its {} keys, and was not confirmed", tenant.keys);
    Err(refused("not_confirmed", message, "nothing was changed: type the name when asked, or pass --yes"))
}

fn tenants_table(tenants: &[TenantView]) -> String {
    let or_none = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
    let row = |tenant: &TenantView| {
        let local = |used: u64| match tenant.local_memory {
            Some(limit) => format!("{} of {}", bytes(used), bytes(limit)),
            None => bytes(used),
        };
        vec![
            tenant.name.clone(),
            tenant.state.clone(),
            or_none(tenant.leader.map(|id| id.to_string())),
            or_none(tenant.port.map(|port| format!("{port}{}", if tenant.tls { " (TLS)" } else { "" }))),
            tenant.keys.to_string(),
            bytes(tenant.used_memory),
            or_none(tenant.stored_bytes.map(bytes)),
            or_none(tenant.maxmemory.map(bytes)),
            or_none(tenant.local_bytes.map(local)),
            or_none((tenant.name != DEFAULT_TENANT).then(|| if tenant.enforced { "yes" } else { "no" }.to_owned())),
            tenant.maxmemory_policy.clone(),
            tenant.shards.max(1).to_string(),
        ]
    };
    let rows: Vec<_> = tenants.iter().map(row).collect();
    let head = [
        "name", "state", "leader", "port", "keys", "data", "stored", "quota", "local", "enforced", "eviction", "shards",
    ];
    let search = index_memory_table(tenants) + &indexes_text(tenants);
    table(&head, &rows) + &flash_table(tenants) + &search + &caps_table(tenants) + &rules_text(tenants)
}

/// Empty unless a tenant has replicas in other roles than that of a voter with data.
fn roles_table(tenants: &[ExtendedTenantView]) -> String {
    let has_witness = |tenant: &TenantView| tenant.replicas.is_some_and(|copies| copies.is_multiple_of(2));
    let has_roles = |tenant: &&ExtendedTenantView| tenant.extension.read_replicas > 0 || has_witness(&tenant.base);
    let row = |ExtendedTenantView { base, extension }: &ExtendedTenantView| {
        let copies = base.replicas.map_or_else(|| "all".to_owned(), |copies| copies.to_string());
        vec![base.name.clone(), copies, usize::from(has_witness(base)).to_string(), extension.read_replicas.to_string()]
    };

    let rows: Vec<_> = tenants.iter().filter(has_roles).map(row).collect();
    let head = ["name", "copies", "witnesses", "read replicas"];
    if rows.is_empty() { String::new() } else { format!("\nReplicas of each shard:\n\n{}", table(&head, &rows)) }
}

/// Empty unless a tenant has an `appendfsync` of its own.
fn durability_table(tenants: &[ExtendedTenantView]) -> String {
    let row = |ExtendedTenantView { base, extension }: &ExtendedTenantView| {
        extension.appendfsync.own().map(|_| vec![base.name.clone(), extension.appendfsync.word().to_owned()])
    };

    let rows: Vec<_> = tenants.iter().filter_map(row).collect();
    let head = ["name", "appendfsync"];
    if rows.is_empty() { String::new() } else { format!("\nWith their own durability:\n\n{}", table(&head, &rows)) }
}

/// Empty unless a tenant has flash.
fn flash_table(tenants: &[TenantView]) -> String {
    let row = |tenant: &TenantView| {
        let figures = tenant.flash.as_ref().map(|flash| {
            let hits = 1.0 - flash.loads as f64 / flash.accesses.max(flash.loads).max(1) as f64;
            let (hits, p99) = (format!("{:.1} %", 100.0 * hits), format!("{:.2} ms", flash.load_p99_us as f64 / 1e3));
            [bytes(flash.memory_bytes), bytes(flash.index_bytes), bytes(flash.flash_bytes), hits, p99]
        });
        let first = [tenant.name.clone(), tenant.ram.map_or_else(|| "-".to_owned(), bytes)];
        Vec::from_iter(first.into_iter().chain(figures.unwrap_or_else(|| ["-"; 5].map(str::to_owned))))
    };
    let rows: Vec<_> =
        tenants.iter().filter(|tenant| tenant.ram.is_some() || tenant.flash.is_some()).map(row).collect();
    let head = ["name", "ram", "in memory", "index", "on flash", "hits", "load p99"];
    if rows.is_empty() { String::new() } else { format!("\nFlash:\n\n{}", table(&head, &rows)) }
}

/// Empty unless a tenant has a rate cap.
fn caps_table(tenants: &[TenantView]) -> String {
    let row = |tenant: &TenantView| {
        let caps = [tenant.max_requests.map(|cap| cap.to_string()), tenant.max_write_bytes.map(bytes)];
        let shown = caps.clone().map(|cap| cap.unwrap_or_else(|| "-".to_owned()));
        caps.iter().any(Option::is_some).then(|| [tenant.name.clone()].into_iter().chain(shown).collect())
    };
    let rows: Vec<Vec<String>> = tenants.iter().filter_map(row).collect();
    let head = ["name", "requests/s", "written/s"];
    if rows.is_empty() { String::new() } else { format!("\nCaps on each member:\n\n{}", table(&head, &rows)) }
}

fn rules_text(tenants: &[TenantView]) -> String {
    let line = |tenant: &TenantView| {
        let rules: Vec<String> = tenant.colocate.iter().map(|rule| quoted(rule)).collect();
        format!("\nColocation rules of {}: {}\n", tenant.name, rules.join(" "))
    };
    tenants.iter().filter(|tenant| !tenant.colocate.is_empty()).map(line).collect()
}
