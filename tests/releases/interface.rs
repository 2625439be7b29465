//! Lists the interface of a binary by asking it. Each entry is one line, whose first word is its kind.

use super::{releases, run, two_members};
use quorate_testkit::{Cluster, Conn, Member, Value, http};
use serde_json::{Value as Json, json};
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

/// The file with the entries that a release has added.
pub const FILE: &str = "interface.txt";

type Entries = BTreeSet<String>;

/// The entries of all releases.
pub fn released() -> Entries {
    let lists: Vec<String> = releases().iter().map(|release| fs::read_to_string(release.join(FILE)).unwrap()).collect();
    lists.iter().flat_map(|list| list.lines()).map(str::to_owned).collect()
}

/// All that a binary shows.
pub fn of(binary: &Path) -> Entries {
    let (mut cluster, mut found) = (two_members(binary), Entries::new());
    settings(&mut cluster.members[0].conn(), &mut found);
    commands(&mut cluster.members[0].conn(), &mut found);
    cluster.members.iter().for_each(|member| reports(member, &mut found));
    routes(&cluster.members[0], &mut found);
    command_line(binary, &[], &mut found);
    printed_json(binary, &mut cluster, &mut found);
    found
}

/// The entries that a binary neither shows nor accepts.
pub fn missing(binary: &Path, wanted: Entries) -> Vec<String> {
    let (shown, cluster) = (of(binary), two_members(binary));
    let mut conn = cluster.members[0].conn();
    let mut is_accepted = |entry: &&String| match entry.split(' ').collect::<Vec<_>>()[..] {
        ["cli", ref words @ ..] => {
            let complaint = String::from_utf8(run(binary, &[words, &["--help"]].concat()).stderr).unwrap();
            complaint.is_empty() || complaint.contains("a value is required")
        }
        ["setting", name] => setting(&mut conn, name).is_some(),
        ["config-set", name] => accepts(&mut conn, name, None),
        ["config-set", name, value] => accepts(&mut conn, name, Some(value)),
        _ => false,
    };
    wanted.difference(&shown).filter(|entry| !is_accepted(entry)).cloned().collect()
}

/// Subcommands, flags and environment variables, from `--help`.
fn command_line(binary: &Path, path: &[&str], found: &mut Entries) {
    let help = String::from_utf8(run(binary, &[path, &["--help"]].concat()).stdout).unwrap();
    let mut add = |kind: &str, word: &str| found.insert([&[kind], path, &[word]].concat().join(" "));
    let (mut section, mut subcommands) = ("", Vec::new());
    for line in help.lines() {
        let (indent, mut words) = (line.len() - line.trim_start().len(), line.split_whitespace());
        match words.next() {
            Some(word) if indent == 0 => section = word,
            Some(word) if indent == 2 && section == "Commands:" && word != "help" => subcommands.push(word),
            Some(word) if indent == 6 && word.starts_with("--") => drop(add("cli", word)),
            _ => {}
        }
    }
    let words: Vec<&str> = help.split_whitespace().collect();
    for pair in words.windows(2).filter(|pair| pair[0] == "[env:") {
        add("env", pair[1].split(['=', ']']).next().unwrap());
    }
    for subcommand in subcommands {
        let path = [path, &[subcommand]].concat();
        found.insert(format!("cli {}", path.join(" ")));
        command_line(binary, &path, found);
    }
}

fn setting(conn: &mut Conn, name: &str) -> Option<String> {
    conn.call(&["CONFIG", "GET", name]).unwrap().items().get(1)?.as_text()
}

/// Whether CONFIG SET accepts a value or, without one, the current value. Restores the setting.
fn accepts(conn: &mut Conn, name: &str, value: Option<&str>) -> bool {
    let Some(current) = setting(conn, name) else { return false };
    let mut set = |value: &str| conn.call(&["CONFIG", "SET", name, value]).unwrap() == Value::ok();
    set(value.unwrap_or(&current)) && set(&current)
}

/// Settings, and values that CONFIG SET accepts: the current one, all words of a choice, and the number 1.
fn settings(conn: &mut Conn, found: &mut Entries) {
    for pair in conn.cmd("CONFIG GET *").unwrap().items().chunks(2) {
        let [name, current] = [0, 1].map(|at| pair[at].as_text().unwrap());
        found.insert(format!("setting {name}"));
        if !accepts(conn, &name, None) {
            continue;
        }
        found.insert(format!("config-set {name}"));
        let complaint =
            if current.is_empty() { Value::Null } else { conn.call(&["CONFIG", "SET", &name, "/"]).unwrap() };
        let values: Vec<&str> = match complaint.error().and_then(|error| error.split_once("one of the following: ")) {
            Some((_, words)) => words.split(", ").collect(),
            None if current == "yes" || current == "no" => vec!["yes", "no"],
            // With a limit of one byte, the member would close this connection.
            None if name == "memory-limit" => Vec::new(),
            None if current.parse::<i64>().is_ok() => vec!["1"],
            None => Vec::new(),
        };
        for value in values.into_iter().filter(|value| accepts(conn, &name, Some(value))) {
            found.insert(format!("config-set {name} {value}"));
        }
    }
}

fn commands(conn: &mut Conn, found: &mut Entries) {
    let names = conn.cmd("COMMAND LIST").unwrap().items();
    found.extend(names.iter().map(|name| format!("command {}", name.as_text().unwrap())));
}

/// Fields of INFO, metrics with their labels, and the checks of the health endpoints.
fn reports(member: &Member, found: &mut Entries) {
    let mut conn = member.conn();
    assert_eq!(conn.cmd("SET key value").unwrap(), Value::ok());
    let mut section = String::new();
    for line in conn.cmd("INFO everything").unwrap().as_text().unwrap().lines() {
        if let Some(title) = line.strip_prefix("# ") {
            section = title.to_lowercase();
        } else if let Some((field, _)) = line.split_once(':')
            // The names in these sections depend on what has happened.
            && !["commandstats", "errorstats", "latencystats", "keyspace"].contains(&section.as_str())
        {
            found.insert(format!("info {section} {field}"));
        }
    }
    found.extend(conn.cmd("MEMORY STATS").unwrap().items().iter().step_by(2).filter_map(|name| {
        name.as_text().filter(|name| !name.starts_with("db.")).map(|name| format!("memory-stats {name}"))
    }));
    for line in member.ask("/metrics").unwrap().body.lines() {
        if let Some(name_and_type) = line.strip_prefix("# TYPE ") {
            found.insert(format!("metric {name_and_type}"));
        } else if let Some((name, labels)) = line.split_once('{').filter(|_| !line.starts_with('#')) {
            let labels = labels.split(',').filter_map(|label| Some(label.split_once('=')?.0));
            found.extend(labels.filter(|label| *label != "le").map(|label| format!("label {name} {label}")));
        }
    }
    for path in ["/livez", "/readyz"] {
        let report = member.ask(&format!("{path}?verbose")).unwrap().body;
        let checks = report.lines().filter_map(|line| line.split_once(']')?.1.split(' ').next());
        found.extend(checks.map(|check| format!("check {path} {check}")));
    }
}

/// Routes with their parameters and JSON fields, from the OpenAPI description and from real responses.
fn routes(member: &Member, found: &mut Entries) {
    let api = member.ask("/openapi.json").unwrap().json();
    for (path, methods) in api["paths"].as_object().unwrap() {
        for (method, route) in methods.as_object().unwrap() {
            let name = format!("{} {path}", method.to_uppercase());
            found.insert(format!("route {name}"));
            let parameters =
                route["parameters"].as_array().into_iter().flatten().filter_map(|one| one["name"].as_str());
            found.extend(parameters.map(|parameter| format!("parameter {name} {parameter}")));
            for (kind, body) in [("request", &route["requestBody"]), ("response", &route["responses"]["200"])] {
                described(&api, &body["content"]["application/json"]["schema"], &format!("{kind} {name} "), found);
            }
        }
    }
    for path in ["/v1/status", "/v1/members", "/v1/tenants", "/v1/shards"] {
        fields(&member.ask(path).unwrap().json(), &format!("json GET {path} "), found);
    }
    for path in ["/v1/snapshot", "/v1/check", "/v1/members/99/promote"] {
        fields(&http::post(member.admin, path, &json!({})).unwrap().json(), &format!("json POST {path} "), found);
    }
}

fn described(api: &Json, schema: &Json, prefix: &str, found: &mut Entries) {
    let schema = schema["$ref"].as_str().map_or(schema, |target| api.pointer(&target[1..]).unwrap());
    for (name, property) in schema["properties"].as_object().into_iter().flatten() {
        found.insert(format!("{prefix}.{name}"));
        described(api, property, &format!("{prefix}.{name}"), found);
    }
    let choices = ["allOf", "anyOf", "oneOf"].into_iter().filter_map(|word| schema[word].as_array()).flatten();
    choices.chain(schema.get("items")).for_each(|inner| described(api, inner, prefix, found));
}

fn fields(json: &Json, prefix: &str, found: &mut Entries) {
    for (name, value) in json.as_object().into_iter().flatten() {
        found.insert(format!("{prefix}.{name}"));
        fields(value, &format!("{prefix}.{name}"), found);
    }
    json.as_array().into_iter().flatten().for_each(|element| fields(element, prefix, found));
}

/// The fields that subcommands print with `--json`. Ends the group.
fn printed_json(binary: &Path, cluster: &mut Cluster, found: &mut Entries) {
    let mut print = |name: &str, arguments: &[&str]| {
        let words: Vec<&str> = name.split(' ').chain(arguments.iter().copied()).chain(["--json"]).collect();
        for json in serde_json::Deserializer::from_slice(&run(binary, &words).stdout).into_iter::<Json>() {
            fields(&json.unwrap(), &format!("json {name} "), found);
        }
    };
    let [backup, restored, dir] =
        ["backup", "restored", "m1"].map(|name| cluster.root().join(name).display().to_string());
    let admin = cluster.members[0].admin_url();
    for name in ["status", "member list", "snapshot", "check", "tenant list", "shard list", "follow status"] {
        print(name, &["--admin", &admin]);
    }
    print("backup", &["--admin", &admin, &backup]);
    print("member remove", &["--admin", &admin, "2"]);
    cluster.members.iter_mut().for_each(Member::kill);
    print("backup verify", &[&backup]);
    print("restore", &[&backup, "--dir", &restored]);
    for name in ["log verify", "log dump", "recover --accept-data-loss"] {
        print(name, &["--dir", &dir]);
    }
}
