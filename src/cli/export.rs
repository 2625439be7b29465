//! `quorate export`: the group's data as an RDB file.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::PathBuf;

use clap::Args;
use quorate_cluster::api::MembersView;
use quorate_keyspace::rdb::crc64_after;
use quorate_shard::backup::WriteBack;
use quorate_shard::catalog::DEFAULT_TENANT;
use quorate_shard::objects::Upload;
use serde_json::json;

use super::Target;
use super::http::{self, Client, Problem, refused};
use super::progress::Line;
use super::table::bytes;

/// Write the tenant's keys and functions to an RDB file that Redis and Valkey load
///
/// The file holds every write that was acknowledged before the command started. Users and settings are not part of it.
#[derive(Debug, Args)]
pub(super) struct Export {
    #[command(flatten)]
    pub(super) target: Target,
    /// File or s3://BUCKET/KEY to write, or - for standard output
    file: PathBuf,
    /// The server that will load the file. It matters only for streams, functions, Bloom filters, search indexes and
    /// TTLs of hash fields
    #[arg(long = "for", value_name = "SERVER", default_value = "redis", value_parser = ["redis", "valkey", "redis-6"])]
    server: String,
    /// Leave out what that server cannot hold
    #[arg(long)]
    lossy: bool,
}

impl Export {
    /// The URL of the member at `--admin`, or of the tenant's leader if that member has no replica.
    fn source(&self) -> Result<String, Problem> {
        let asked = self.target.client()?;
        if self.target.access.tenant.is_none() || asked.get("/v1/status")?["role"] != "proxy" {
            return Ok(self.target.admin.clone());
        }
        let MembersView { members, leader, .. } = http::view(&asked, asked.get("/v1/members")?)?;
        let leader = members.iter().find(|member| Some(member.id) == leader);
        Ok(leader.map_or_else(|| self.target.admin.clone(), |leader| asked.url_of(&leader.admin)))
    }

    pub(super) fn run(&self) -> Result<(), Problem> {
        let (name, is_piped) = (self.file.display(), self.file.as_os_str() == "-");
        super::backup::check_new(&self.file)?;
        let tenant = self.target.access.tenant.as_deref().unwrap_or(DEFAULT_TENANT);
        let estimated_bytes = super::backup::estimated_upload_bytes(&self.target.with_tenant(Some(tenant)), &self.file);
        let client = Client::streaming(&self.source()?, &self.target.access)?;
        let answer = client.open(&format!("/v1/export?for={}&lossy={}", self.server, self.lossy))?;
        let header = |name: &str| Some(answer.headers().get(name)?.to_str().ok()?.to_owned());
        let (id, index) =
            (header("quorate-change-id"), header("quorate-change-index").and_then(|index| index.parse::<u64>().ok()));
        let (mut input, part) =
            (answer.into_body().into_reader(), PathBuf::from(format!("{name}.{}.part", std::process::id())));
        let save = |input: &mut dyn Read| {
            if let Some(mut upload) = Upload::begin_sized(&self.file, estimated_bytes)? {
                let size = copy(input, &mut upload)?;
                return upload.finish().map(|()| size);
            }
            let file = File::create_new(&part)?;
            let size = copy(input, &mut WriteBack::new(&file))?;
            file.sync_all().and_then(|()| fs::rename(&part, &self.file)).map(|()| size)
        };
        let size = if is_piped { copy(&mut input, &mut io::stdout().lock()) } else { save(&mut input) };
        let size = size.map_err(|error| {
            let _ = fs::remove_file(&part);
            refused(
                "broken_off",
                format!("cannot export to {name}: {error}"),
                "nothing was kept: remove the cause, and try again",
            )
        })?;
        if self.target.json && !is_piped {
            http::print_json(&json!({ "bytes": size, "change_id": id, "change_index": index }));
            return Ok(());
        }
        let next = id
            .zip(index)
            .map(|(id, index)| format!("\nTo read the later changes: CHANGES {id} {index}"))
            .unwrap_or_default();
        if is_piped {
            eprintln!("Exported {}.{next}", bytes(size));
        } else {
            println!("Exported {} to {name}.{next}", bytes(size));
        }
        Ok(())
    }
}

/// Copies a file, verifies its checksum, and returns its size.
fn copy(input: &mut dyn Read, output: &mut dyn Write) -> io::Result<u64> {
    let (mut buffer, mut crc, mut size, mut line) = (vec![0; 256 << 10], 0, 0, Line::new());
    while let read @ 1.. = input.read(&mut buffer)? {
        output.write_all(&buffer[..read])?;
        (crc, size) = (crc64_after(crc, &buffer[..read]), size + read as u64);
        line.show(&format!("exporting: {}", bytes(size)));
    }
    line.end("");
    // The checksum of bytes that end with their checksum is 0.
    if crc != 0 || size == 0 { Err(io::Error::other("the file is incomplete")) } else { output.flush().map(|()| size) }
}
