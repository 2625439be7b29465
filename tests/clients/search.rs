//! Libraries that search, on one shard and on four, and the example of `docs/search.md`.

use std::path::{Path, PathBuf};
use std::process::Command;

use quorate_testkit::{Cluster, ClusterOptions, wait_until};

use crate::{BINARY, node, survives_in};

const KILLS: usize = 3;

fn python() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/clients/.venv/search/bin/python")
}

/// Starts a cluster, and waits until its feature level allows all commands of search.
fn start() -> Cluster {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).args("--checkpoint-interval 2s"));
    for member in &cluster.members {
        let knows_commands = || member.conn().cmd("FT.CONFIG GET *").ok().filter(|reply| reply.error().is_none());
        wait_until("the member knows all commands of search", knows_commands);
    }
    cluster
}

fn finds_every_write(file: &str, shards: usize) {
    let cluster = start();
    if shards > 1 {
        let mut split = Command::new(BINARY);
        split.args(["tenant", "set", "default", "--shards", &shards.to_string()]);
        split.args(["--admin", &cluster.members[0].admin_url()]);
        wait_until("the tenant is split", || split.output().unwrap().status.success().then_some(()));
        cluster.wait_placed(0, |_, placed| placed.len() == shards);
    }
    let interpreter = if file.ends_with(".js") { node() } else { python() };
    survives_in(cluster, &interpreter, file, KILLS);
}

#[test]
fn langchain_js_finds_every_write_on_one_shard() {
    finds_every_write("langchain/vector_store.js", 1);
}

#[test]
fn langchain_js_finds_every_write_on_four_shards() {
    finds_every_write("langchain/vector_store.js", 4);
}

#[test]
fn langgraph_finds_every_write_on_one_shard() {
    finds_every_write("search_langgraph.py", 1);
}

#[test]
fn langgraph_finds_every_write_on_four_shards() {
    finds_every_write("search_langgraph.py", 4);
}

#[test]
fn redis_om_finds_every_write_on_one_shard() {
    finds_every_write("search_redis_om.py", 1);
}

#[test]
fn redis_om_finds_every_write_on_four_shards() {
    finds_every_write("search_redis_om.py", 4);
}

#[test]
fn redisvl_finds_every_write_on_one_shard() {
    finds_every_write("search_redisvl.py", 1);
}

#[test]
fn redisvl_finds_every_write_on_four_shards() {
    finds_every_write("search_redisvl.py", 4);
}

/// The page's ports 7001 to 7003 stand for the three members.
#[test]
fn the_documented_examples_print_what_the_page_shows() {
    let cluster = start();
    let page = include_str!("../../docs/search.md");
    let blocks = page.split("```console\n").skip(1).map(|rest| rest.split("```").next().unwrap());
    let steps: Vec<&str> = blocks.flat_map(|block| block.split("$ redis-cli -p ").skip(1)).collect();
    assert!(steps.iter().any(|step| step.contains("FT.SEARCH")), "the page has no query");

    for step in steps {
        let (line, expected) = step.split_once('\n').unwrap();
        let (port, arguments) = line.split_once(' ').unwrap();
        let member = &cluster.members[port.parse::<usize>().unwrap() - 7001];

        let command = format!("redis-cli --no-raw -p {} {arguments}", member.client.port());
        let output = Command::new("sh").args(["-c", &command]).output().unwrap();
        assert_eq!(String::from_utf8_lossy(&output.stdout), expected, "{line}");
    }
}
